"""Starting and stopping a trainer's listener as a subprocess or as a thread.

A listener sends a trainer's heartbeats and receives failure notifications. Its link is its socket to the
trainer. Listener subprocesses run a small test program, and listener threads run the real listener loop.
"""

from __future__ import annotations

import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest

import procguard
from procguard.client.membership import listener_hosts as hosts_module
from procguard.client.membership import spawn
from procguard.client.membership.link import Link
from procguard.client.membership.listener_hosts import ListenerProcess, ListenerThread
from procguard.client.membership.process_watch import WatchedProcess
from procguard.system.signals import JOB_WIDE_SIGNALS
from procguard.wire import codec
from procguard.wire.guard_messages import LISTENER_TAG, PROCESS_TAGS_VARIABLE
from procguard.wire.listener_messages import LinkMessage, LogLine, Ready, UncaughtError
from procguard.wire.messages import Heartbeat, Phase
from tests.client.fakes import Clock, FakeTransport, joined, no_server, welcome
from tests.harness.leaks import Leaks
from tests.harness.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

PROGRAM = """
import os, signal, socket, sys
from procguard.client.membership.link import Link
from procguard.wire.listener_messages import StopListener, UncaughtError, LogLine
from procguard.client.membership.spawn import inherited_fds
fds = inherited_fds()
link = Link(socket.socket(fileno=fds[0]), 30.0)
open_fds = {int(fd) for fd in os.listdir("/proc/self/fd")} - {0, 1, 2, *fds}
stray = [fd for fd in open_fds if os.path.exists(f"/proc/self/fd/{fd}")]
link.send(LogLine(20, f"{os.getcwd()} {os.getsid(0) == os.getpid()} {len(stray)} {sys.argv[2]}"))
while (messages := link.receive()) is not None:
    for message in messages:
        if message == UncaughtError("exit"):
            sys.exit(3)
        if message == UncaughtError("hang up"):
            link.close()
            signal.pause()
        if message == StopListener():
            sys.exit(0)
"""

Start = Callable[..., ListenerProcess]


@pytest.fixture
def start_listener_process() -> Iterator[Start]:
    """Yield a function that starts listener processes, and kill them after the test."""
    watched = WatchedProcess()
    started: list[ListenerProcess] = []

    def start_one(program: str = PROGRAM) -> ListenerProcess:
        started.append(ListenerProcess(program, [], watched))
        started[-1].link._end.settimeout(DEADLINE_S)
        return started[-1]

    yield start_one
    for thread in threading.enumerate():
        if thread.name == "procguard-reaper":
            thread.join(DEADLINE_S)
    for host in started:
        host.link.close()
        host._process.kill()
        host._process.wait(DEADLINE_S)
        host._process.close()
    watched.close()


def receive(link: Link) -> LinkMessage:
    messages = link.receive()
    assert messages is not None
    assert len(messages) == 1, "expected one message before the timeout"
    return messages[0]


@pytest.mark.core
def test_each_listener_process_is_isolated_and_has_a_unique_subscription_topic(
    start_listener_process: Start,
) -> None:
    """The process runs in ``/`` and in a new session, and inherits no extra file descriptors.

    The subscription topic is the pub/sub address at which the lighthouse reaches this listener.
    """
    with open(os.devnull) as inherited:
        os.set_inheritable(inherited.fileno(), True)
        logs = [receive(start_listener_process().link) for _ in range(2)]
    words = [message.text.split() for message in logs if isinstance(message, LogLine)]
    assert [word[:3] for word in words] == [["/", "True", "0"]] * 2, (
        "expected the root directory, a new session and no leaked descriptors"
    )
    assert words[0][3] != words[1][3]


def test_a_listener_starts_on_a_python_without_setsid_and_pidfd_support(
    start_listener_process: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    def posix_spawn(*arguments: Any, setsid: bool = False, **options: Any) -> int:
        if setsid:
            raise NotImplementedError("posix_spawn: setsid unavailable on this platform")
        return real(*arguments, **options)

    real = os.posix_spawn
    monkeypatch.setattr(os, "posix_spawn", posix_spawn)
    monkeypatch.delattr(os, "pidfd_open", raising=False)
    monkeypatch.delattr(signal, "pidfd_send_signal", raising=False)
    host = start_listener_process()
    assert isinstance(receive(host.link), LogLine)
    assert host.pidfd is not None
    host._process.kill()
    assert host.describe_exit() == "signal 9"


def test_a_listener_process_receives_its_secret_through_a_pipe_and_not_in_argv_or_the_environment() -> None:
    watched = WatchedProcess()
    leaks = Leaks()
    program = """
import os, socket, sys
from procguard.client.membership.link import Link
from procguard.wire.listener_messages import LogLine
from procguard.client.membership.spawn import inherited_fds
link, _, _, secret = inherited_fds()
found = os.read(secret, 100).decode()
elsewhere = [*sys.argv, *os.environ.values()]
Link(socket.socket(fileno=link), 30.0).send(LogLine(20, f"{found} {found in ' '.join(elsewhere)}"))
"""
    host = ListenerProcess(program, [], watched, b"hush")
    host.link._end.settimeout(DEADLINE_S)
    assert receive(host.link) == LogLine(20, "hush False")
    assert host._process.wait(DEADLINE_S)
    assert host.describe_exit() == "exit code 0"
    host.link.close()
    assert not leaks.descriptors()
    watched.close()


def test_a_listener_process_exits_and_is_reaped_when_the_trainer_closes_it(
    start_listener_process: Start,
) -> None:
    host = start_listener_process()
    receive(host.link)
    process = psutil.Process(host.pid)
    host.close()
    # A zombie counts as running. Waiting for the process here would reap it.
    until(lambda: not process.is_running(), "reaping the listener")


def test_a_listener_process_survives_job_wide_signals_that_arrive_during_its_startup(
    start_listener_process: Start,
) -> None:
    host = start_listener_process()
    assert host.pid is not None
    for number in JOB_WIDE_SIGNALS:
        os.kill(host.pid, number)
    assert isinstance(receive(host.link), LogLine)


def test_describe_exit_returns_the_exit_code_or_signal_of_a_listener_process(
    start_listener_process: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosts_module, "EXIT_STATUS_TIMEOUT_S", DEADLINE_S)  # Python exits slowly under load
    host = start_listener_process()
    receive(host.link)
    host.link.send(UncaughtError("exit"))
    assert host.link.receive() is None
    assert host.describe_exit() == "exit code 3"
    killed = start_listener_process()
    receive(killed.link)
    assert killed.pid is not None
    os.kill(killed.pid, signal.SIGKILL)
    assert killed.link.receive() is None
    assert killed.describe_exit() == "signal 9"


def test_a_listener_process_that_closes_its_link_but_keeps_running_is_killed(
    start_listener_process: Start,
) -> None:
    host = start_listener_process()
    receive(host.link)
    host.link.send(UncaughtError("hang up"))
    assert host.link.receive() is None
    assert host.describe_exit() == "it stopped reading from its connection"
    assert host._process.status == signal.SIGKILL


def test_a_listener_that_does_not_exit_on_close_is_killed(
    start_listener_process: Start, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(hosts_module, "EXIT_TIMEOUT_S", 0.01)
    host = start_listener_process()
    receive(host.link)
    process = psutil.Process(host.pid)
    process.suspend()
    host.close()
    process.wait(DEADLINE_S)


def test_a_failed_listener_start_leaks_no_descriptors(monkeypatch: pytest.MonkeyPatch) -> None:
    watched = WatchedProcess()
    leaks = Leaks()
    monkeypatch.setattr(sys, "executable", "/no/such/program")
    with pytest.raises(FileNotFoundError):
        ListenerProcess(PROGRAM, [], watched, b"hush")
    assert not leaks.descriptors()
    watched.close()


@pytest.mark.core
def test_starting_a_listener_process_raises_in_a_frozen_executable(monkeypatch: pytest.MonkeyPatch) -> None:
    """A frozen executable, such as a PyInstaller bundle, has no Python interpreter to launch."""
    monkeypatch.setattr(sys, "frozen", True, raising=False)
    watched = WatchedProcess()
    with pytest.raises(OSError, match="is a frozen program"):
        ListenerProcess(PROGRAM, [], watched)
    watched.close()


def test_a_listener_process_can_import_modules_from_the_trainers_sys_path(
    start_listener_process: Start, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """A ``signal.py`` in the training script's directory must not shadow the standard library."""
    for folder, module in (("script", "signal"), ("bundle", "bundled")):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / f"{module}.py").touch()
    monkeypatch.setattr(sys, "path", [str(tmp_path / "script"), *sys.path, str(tmp_path / "bundle")])
    assert isinstance(receive(start_listener_process("import bundled" + PROGRAM).link), LogLine)


@pytest.mark.core
def test_the_listeners_sys_path_keeps_its_order_but_lists_the_script_directory_last(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Reordering other entries could let a package in site-packages shadow a standard library module."""
    here = str(Path(procguard.__file__).parent.parent)
    monkeypatch.setattr(sys, "path", ["/script", "/library", "", here, "bundle"])
    assert spawn._import_path() == ["/library", here, str(Path("bundle").absolute()), "/script"]
    monkeypatch.setattr(sys, "path", [here, "/library"])
    assert spawn._import_path() == [here, "/library", here]


@pytest.mark.core
def test_the_process_tag_in_the_environment_gets_a_listener_suffix_only_if_the_tag_is_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """ProcGuard's process supervisor uses this environment variable to identify a trainer's processes."""
    monkeypatch.delenv(PROCESS_TAGS_VARIABLE, raising=False)
    assert PROCESS_TAGS_VARIABLE not in hosts_module._environ()
    monkeypatch.setenv(PROCESS_TAGS_VARIABLE, "a:b")
    assert hosts_module._environ()[PROCESS_TAGS_VARIABLE] == f"a:b:{LISTENER_TAG}"


@pytest.mark.core
@pytest.mark.parametrize("forward_notices", [True, False])
def test_a_listener_thread_registers_and_marks_its_heartbeats_as_sent_by_a_thread(
    forward_notices: bool,
) -> None:
    clock = Clock()
    wire = FakeTransport(clock, codec.decode, codec.encode)
    wire.waits_in_real_time = True
    watched = WatchedProcess()
    watched.status.write(phase=Phase.HEAL, progress=4, step=7)
    wire.deliver(welcome())
    host = ListenerThread(wire, watched.status, no_server, b"topic", forward_notices=forward_notices)
    host.link._end.settimeout(DEADLINE_S)
    assert host.pid is None
    host.link.send(joined())
    assert receive(host.link) == Ready()
    host.close()
    assert host.describe_exit() == "its thread exited"
    assert wire.closed.wait(DEADLINE_S)
    beat = next(message for message in wire.sent if isinstance(message, Heartbeat))
    assert (beat.threaded, beat.phase, beat.progress, beat.step) == (True, Phase.HEAL, 4, 7)
    watched.close()
