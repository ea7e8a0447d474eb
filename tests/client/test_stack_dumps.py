"""``write_stacks_when_asked()`` lets the guard (the process supervisor) get a hung worker's stack traces.

The function installs a signal handler that dumps the stacks, and sends the signal number to the guard. It
returns whether that message was sent.
"""

from __future__ import annotations

from pathlib import Path

from procguard.client.stack_dumps import STACK_SIGNAL, write_stacks_when_asked
from procguard.process.health.notify_socket import Datagram, NotifySocket
from procguard.system.proc import signal_in_mask
from tests.guard.programs import process
from tests.harness.waiting import until

ONE_LINE = (
    "import sys; from procguard.client.stack_dumps import write_stacks_when_asked; "
    "print(write_stacks_when_asked(), flush=True); sys.stdin.read()"
)
REPOSITORY = str(Path(__file__).parent.parent.parent)


def test_the_worker_installs_the_signal_handler_and_sends_the_signal_number_to_the_guard(
    tmp_path: Path,
) -> None:
    notify = NotifySocket(tmp_path / "notify.sock")
    environment = {"NOTIFY_SOCKET": str(notify.path), "PYTHONPATH": REPOSITORY}
    with process(ONE_LINE, env=environment, output=tmp_path / "log") as worker:
        until(lambda: (tmp_path / "log").read_text() == "True\n")
        (datagram,) = notify.receive()
        assert (datagram.pid, datagram.stack_signal) == (worker.pid, STACK_SIGNAL)
        assert isinstance(datagram, Datagram)
        assert signal_in_mask(worker.pid, STACK_SIGNAL)
    notify.close()


def test_write_stacks_when_asked_returns_false_if_the_guard_is_unreachable(tmp_path: Path) -> None:
    environment = {"NOTIFY_SOCKET": str(tmp_path / "gone.sock"), "PYTHONPATH": REPOSITORY}
    with process(ONE_LINE, env=environment, output=tmp_path / "log"):
        until(lambda: (tmp_path / "log").read_text() == "False\n")


def test_write_stacks_when_asked_returns_false_without_a_guard() -> None:
    assert not write_stacks_when_asked()
