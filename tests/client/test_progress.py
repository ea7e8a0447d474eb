"""A trainer's progress reports and pauses reach the components that detect hangs.

These components are the lighthouse (the server that forms quorums), the agent (``procguard-run``, the
torchrun replacement) and the guard (the process supervisor). The agent and the guard each have a hang
timeout, which has no effect until it is armed. The guard receives progress as heartbeats.

A trainer reports progress with ``report_progress()``, ``report_step()``, ``beat()`` or
``Manager.report_progress()``. A pause is a ``with`` block that suspends hang detection.
"""

from __future__ import annotations

import os
import subprocess
import sys
import threading
from contextlib import closing

import pytest

from procguard.adapters import ZMQCommunicationAdapter
from procguard.client import Heart, beat, pause_progress, pause_steps, progress, report_progress, report_step
from procguard.client.worker import heartbeat
from procguard.process.health.notify_socket import NotifySocket, socket_path
from procguard.system.progress import Signal
from procguard.wire.messages import Phase
from procguard.wire.progress_messages import Report
from tests.agent.hangs.virtual_time import Detector
from tests.client.step.test_replica import Harness, no_thread_is_left, quorum_with  # noqa: F401 - a fixture
from tests.harness.process import REPOSITORY
from tests.harness.waiting import until

REPORTS = {
    "report_progress": lambda manager: report_progress(),
    "beat": lambda manager: beat(),
    "report_step": lambda manager: report_step(7),
    "Manager": lambda manager: manager.report_progress(),
}
PAUSES = {
    "pause_progress": lambda manager: pause_progress("saving"),
    "pause_steps": lambda manager: pause_steps(),
    "Manager": lambda manager: manager.pause_progress("saving"),
}
each_report = pytest.mark.parametrize("report", REPORTS.values(), ids=REPORTS)
each_pause = pytest.mark.parametrize("pause", PAUSES.values(), ids=PAUSES)


def forget_supervisors():
    for heart in tuple(heartbeat._hearts):
        heart.close()
    heartbeat._default_heart.cache_clear()
    progress._reporter.cache_clear()


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    """Reset the progress state of this process. Tests call ``tick`` in place of the background thread."""
    monkeypatch.setattr(progress.Reporter, "start_thread", lambda self: None)
    forget_supervisors()
    yield
    forget_supervisors()


def tick():
    """Run one iteration of the background thread that sends progress reports and heartbeats."""
    progress._reporter(os.getpid()).tick()


@pytest.fixture
def agent(tmp_path, monkeypatch):
    """Return a function that reads what procguard-run has received."""
    with closing(NotifySocket(socket_path(tmp_path))) as socket:
        monkeypatch.setenv("PROCGUARD_PROGRESS", str(socket.path))
        monkeypatch.setenv("PROCGUARD_STEPS", "unused")
        yield lambda: [datagram.events[0].report for datagram in socket.receive()]


@pytest.fixture
def guard(monkeypatch):
    with ZMQCommunicationAdapter(port_base=0, heartbeat_interval_s=0.01, timeout=60_000) as adapter:
        adapter.heard = []
        adapter.set_heartbeat_callback(adapter.heard.append)
        adapter.register_worker("a")
        for name, value in adapter.environment("a").items():
            monkeypatch.setenv(name, value)
        yield adapter


@pytest.fixture
def beats(guard, monkeypatch):
    """Return a list that records each heartbeat that the process tries to send, before rate limiting."""
    sent, send = [], Heart._beat
    monkeypatch.setattr(Heart, "_beat", lambda self, **how: sent.append(1) or send(self, **how))
    return sent


@each_report
def test_a_progress_report_reaches_the_lighthouse_and_the_agent(agent, report):
    stage = Harness()
    report(stage.replica)
    assert stage.membership.status["progress"] == 1
    _, line = agent()
    assert (line.pid, line.is_state) == (os.getpid(), False)
    assert line.step == (7 if report is REPORTS["report_step"] else None)


@pytest.mark.parametrize("name", REPORTS)
def test_only_report_progress_and_report_step_arm_the_agents_timeout_but_any_report_resets_it(agent, name):
    """``beat()`` and ``Manager.report_progress()`` only reset a timeout that is already armed."""
    now = [0.0]
    watch = Detector(60.0, lambda: now[0])

    def alert_after(seconds):
        now[0] += seconds
        return watch.check() and watch.check()

    REPORTS[name](Harness().replica)
    for report in agent():
        watch.on_report(report)
    assert bool(alert_after(61.0).no_restart_reason) is (name in ("beat", "Manager"))
    watch.on_report(Report(report.pid, 1))
    now[0] += 40.0
    watch.on_report(report)
    assert alert_after(40.0) is None
    assert not alert_after(21.0).no_restart_reason


@pytest.mark.parametrize("name", REPORTS)
def test_only_report_progress_and_beat_arm_the_guards_timeout_but_any_report_resets_it(guard, beats, name):
    """``report_step()`` and ``Manager.report_progress()`` send heartbeats only once the timeout is armed."""
    manager = Harness().replica
    REPORTS[name](manager)
    assert bool(beats) is (name in ("report_progress", "beat"))
    beat()
    until(lambda: guard.heard[:1] == ["a"])
    beats.clear()
    REPORTS[name](manager)
    assert beats


@each_pause
def test_the_lighthouse_and_the_agent_see_a_pause_until_the_outermost_pause_ends(agent, pause):
    stage = Harness()
    agent()
    with pytest.raises(KeyError), pause(stage.replica):
        with pause_progress():
            pass
        assert stage.membership.status["phase"] is Phase.PAUSED
        assert [line.paused for line in agent()] == [1]
        raise KeyError
    assert stage.membership.status["phase"] is Phase.COMPUTE
    assert [line.paused for line in agent()] == [0]


@each_pause
def test_background_heartbeats_are_sent_to_the_guard_during_a_pause_and_stop_after_it(beats, pause):
    manager = Harness().replica
    report_progress()
    tick()
    beats.clear()
    with pause(manager):
        for _ in range(3):
            tick()
        assert len(beats) == 3
    tick()  # leaving the pause counts as progress, which may send one more heartbeat
    beats.clear()
    tick()
    assert beats == []


def test_a_managers_steps_send_heartbeats_to_the_guard_only_after_report_progress_is_called(beats):
    """An earlier heartbeat would arm the guard's timeout although the script has not opted in."""
    stage = Harness()
    with stage.replica.pause_progress("saving"):
        tick()
    assert stage.start(quorum_with(1)).should_commit()
    tick()
    assert beats == [], "a first heartbeat would activate the guard's timeout"
    report_progress()
    tick()
    beats.clear()
    assert stage.start(quorum_with(1)).should_commit()
    tick()
    tick()
    assert len(beats) == 1
    with stage.replica._phases.during(Phase.COLLECTIVE):
        tick()
        tick()
    assert len(beats) == 3


def test_a_trainer_subprocess_keeps_sending_heartbeats_to_the_guard_during_a_pause(guard):
    program = "from procguard.client import *\nreport_progress()\nwith pause_progress(): input()"
    with subprocess.Popen([sys.executable, "-c", program], cwd=REPOSITORY, stdin=subprocess.PIPE) as process:
        try:
            until(lambda: len(guard.heard) >= 3)
        finally:
            process.kill()


def test_calling_beat_arms_the_guards_timeout_under_an_agent_but_report_progress_does_not(agent, beats):
    report_progress(1)
    assert beats == []
    assert beat() is True
    assert beats


def test_report_progress_reuses_the_connection_to_the_guard_but_does_not_run_guard_commands(guard):
    """A command that the guard sends to the worker, such as "save", runs at the next ``beat()``."""
    ran, answers = [], []
    heart = Heart(lambda name, arguments: ran.append(name))
    until(lambda: report_progress() or heart.connected)
    sender = threading.Thread(target=lambda: answers.append(guard.request("a", "save")))
    sender.start()
    until(lambda: report_progress() or heart._deferred)
    assert ran == []
    heart.beat()
    sender.join()
    assert (ran, answers[0].ok, heartbeat._hearts) == (["save"], True, [heart])


def test_one_managers_progress_report_does_not_count_for_another_manager_in_the_process():
    one, other = Harness(), Harness()
    one.replica.report_progress()
    with one.replica.pause_progress("saving"):
        assert "progress" not in other.membership.status


def test_manager_shutdown_suspends_the_agents_timeout_until_the_next_report_progress(agent):
    now = 0.0
    watch = Detector(60.0, lambda: now)

    def restarts_after(call):
        nonlocal now
        call()
        for report in agent():
            watch.on_report(report)
        now += 61.0
        late = watch.check() and watch.check()
        return bool(late and not late.no_restart_reason)

    assert restarts_after(lambda: report_progress(2))
    assert not restarts_after(Harness().replica.shutdown)
    assert not restarts_after(beat)
    assert restarts_after(lambda: report_progress(3))


def test_the_agent_is_notified_immediately_when_the_trainer_stops_waiting_for_a_quorum(agent):
    manager = Harness().replica
    with manager._phases.during(Phase.QUORUM):
        tick()
        assert agent()[-1].state is Signal.WAIT
    assert [report.state for report in agent()] == [Signal.RESUME]


def test_the_end_of_a_pause_is_reported_again_if_the_agents_socket_was_unavailable(agent, tmp_path):
    path = socket_path(tmp_path)
    with pause_progress():
        path.rename(path.with_suffix(".away"))
    path.with_suffix(".away").rename(path)
    tick()
    assert [report.paused for report in agent()] == [1, 0]


@pytest.mark.slow
def test_hang_detection_is_paused_while_torch_compile_is_compiling(agent):
    torch = pytest.importorskip("torch")
    seen = []
    compiled = torch.compile(lambda x: x + 1, backend=lambda graph, inputs: seen.extend(agent()) or graph)
    report_progress()
    compiled(torch.ones(1))
    torch.compiler.reset()
    assert (seen[-1].paused, agent()[-1].paused) == (1, 0)


def test_after_manager_shutdown_background_heartbeats_continue_until_the_script_calls_beat(beats):
    """The background heartbeats suspend the guard's hang detection, and ``beat()`` resumes it."""
    beat()
    Harness().replica.shutdown()
    tick()
    beats.clear()
    tick()
    assert len(beats) == 1
    beat()
    beats.clear()
    tick()
    assert beats == []


def test_the_agent_fails_a_script_that_hangs_after_calling_report_progress(tmp_path):
    (tmp_path / "train.py").write_text(
        "import time\nfrom procguard.client import report_progress\nreport_progress()\ntime.sleep(100)"
    )
    ran = subprocess.run(
        [sys.executable, "-m", "procguard.agent", "--progress-timeout=0.5", "train.py"],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(REPOSITORY), "TMPDIR": str(tmp_path)},
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert ran.returncode == 1
    assert "hung" in ran.stderr


@pytest.mark.parametrize("closes", [False, True], ids=["tick", "shutdown"])
def test_the_rate_limit_does_not_hide_a_managers_last_step(agent, monkeypatch, closes):
    monkeypatch.setattr(progress, "INTERVAL_S", 3600.0)
    manager = progress.ManagerProgress(phases=None)
    for step in (1, 2, 3):
        manager.step(step)
    manager.close() if closes else tick()
    tick()
    reports = agent()
    assert [each.step for each in reports if each.step] == [1, 3]
    assert reports[-1].is_done == closes
