"""The restart of a job that saves snapshots and hangs as a whole."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, contextmanager

import pytest

from procguard.agent.group.idle_times import IDLE_REPORT, IdleTimeExchange
from procguard.agent.group.machine import GroupMachine
from procguard.agent.group.messages import Observed
from procguard.agent.group.restart_budget import RestartBudget
from procguard.agent.hangs.limit import Activity
from procguard.agent.hangs.positions import positions
from procguard.agent.plan import JobPlan
from procguard.agent.workers.hook import WorkerHook
from procguard.system import proc
from procguard.wire.progress_messages import Report
from tests.agent.hangs.virtual_time import Detector
from tests.harness.process import REPOSITORY
from tests.harness.waiting import until


class Node:
    """One worker with a timeout of 100 s, in virtual time."""

    def __init__(self, progress_timeout=None):
        self.now, self.restarts, self.warnings = 0.0, 0, []
        self.watch = Detector(progress_timeout, lambda: self.now)
        self.train(1, 5)

    def report(self, **fields):
        self.watch.on_report(Report(1, **{"hang_timeout_s": 100.0, **fields}))

    def train(self, first, last):
        for step in range(first, last + 1):
            self.now += 1
            self.report(step=step)

    def idle(self, seconds=1000, position=lambda: "line 1", each_second=lambda: None):
        """Return the seconds until the restart, or None if there is none."""
        for second in range(1, seconds + 1):
            self.now += 1
            each_second()
            if self.watch.wants_positions():
                self.watch.on_positions(position())
            if (alert := self.watch.check()) and not alert.is_early:
                if not alert.no_restart_reason:
                    return second
                self.warnings.append((second, alert))
        return None

    def restart(self):
        self.restarts += 1
        stalled = self.watch.begin_round(self.restarts, {1: 0}, [0])
        self.report(is_state=True)
        return stalled


def test_the_first_warning_announces_the_restart_that_follows_after_the_timeout():
    node = Node()
    assert node.idle() == 100
    assert [(second, alert.restart_in_s) for second, alert in node.warnings] == [(50, 50)]


def test_workers_that_move_or_cannot_be_observed_are_restarted_only_once_they_stand_still():
    node = Node()
    assert node.idle(position=lambda: node.now // 30 % 2) is None
    assert node.idle(position=lambda: None) is None
    assert node.idle(each_second=lambda: node.watch.on_report(Report(1, collectives=True))) is None
    assert node.idle() == 100


@pytest.mark.parametrize("activity", Activity)
def test_an_active_worker_causes_a_warning_and_is_restarted_only_once_it_stands_still(activity):
    node = Node()
    assert node.idle(position=lambda: {1: activity, 2: "line 1"}) is None
    assert [alert.activity for _, alert in node.warnings] == [activity]
    assert node.idle() == 101


def test_a_replica_that_is_left_behind_is_not_restarted_while_it_waits_for_its_child():
    node = Node()
    node.report(step=6, restart_timeout_s=100.0)
    node.watch.on_report(Report(2, is_left_behind=True))
    assert node.idle(position=lambda: {1: Activity.CHILD_PROCESS}) is None
    assert node.idle() == 100


@pytest.mark.parametrize(
    "fields", [{"paused": 1}, {"waiting": 1}, {"hang_timeout_s": 0.0}, {"is_done": True}]
)
def test_workers_that_pause_wait_or_no_longer_save_snapshots_are_not_restarted(fields):
    node = Node()
    node.report(is_state=True, **fields)
    assert node.idle() is None


def test_the_wait_doubles_at_the_same_step_and_is_reset_beyond_it():
    node, waits = Node(), []
    for last_reported in (5, 6, 50, 50):
        waits.append(node.idle())
        node.restart()
        node.train(4, last_reported)
    assert waits == [100, 200, 400, 100]


def test_the_wait_also_doubles_if_another_node_caused_the_restart():
    node = Node()
    assert node.idle(97) is None
    node.restart()
    assert node.idle() == 200


def restarted_silently():
    """Return a node whose new worker has reported nothing yet. The slowest start has taken 20 s."""
    node = Node()
    node.restart()
    node.now += 19
    node.train(6, 7)
    node.watch.begin_round(2, {1: 0}, [0])
    return node


def test_a_restart_may_stand_still_for_the_timeout_plus_the_startup_time_and_then_for_twice_that():
    node = restarted_silently()
    assert node.idle() == 120
    node.watch.begin_round(3, {1: 0}, [0])
    assert node.idle(239) is None and node.idle()


@pytest.mark.parametrize(("is_resuming", "expected"), [(True, 120), (False, None)])
def test_the_limit_on_a_restart_covers_the_resume_but_not_a_pause_of_the_script(is_resuming, expected):
    node = restarted_silently()
    node.report(is_state=True, paused=1, is_resuming=is_resuming, hang_timeout_s=0.0)
    assert node.idle() == expected


def test_a_restart_that_moves_or_has_no_step_left_is_not_restarted():
    node = restarted_silently()
    assert node.idle(position=lambda: node.now) is None
    node.report(is_state=True)
    node.report(is_state=True, hang_timeout_s=0.0)
    assert node.idle() is None


def test_a_spare_learns_the_limit_on_a_restart_from_the_other_nodes():
    spare, notes = Node(), []
    spare.watch = Detector(None, lambda: spare.now)
    for node in (restarted_silently(), spare):
        exchange = IdleTimeExchange(node.watch, lambda topic, note: notes.append(note) or notes)
        exchange.close()
        exchange.exchange(1)
    assert spare.idle() == 120


@pytest.mark.parametrize("fields", [{"paused": 1}, {"hang_timeout_s": 0.0}, {"restart_timeout_s": 9.0}, {}])
def test_deadlocks_are_not_sought_in_a_pause_without_snapshots_or_with_a_manager(fields):
    node = Node()
    node.report(is_state=True, **fields)
    node.idle(10)
    assert node.watch.world_status().quiet_s == (0 if fields else 10)


def test_a_recurring_blocking_call_causes_only_one_restart():
    node = Node()
    assert node.idle(150) == 100
    node.restart()
    for first in (6, 106, 206):
        assert node.idle(150) is None
        node.train(first, first + 99)


def test_a_hang_stays_a_warning_if_no_restart_is_allowed():
    node = Node()
    with node.watch as detector:
        detector.restart_obstacle = "the limit"
    assert node.idle() is None
    assert [(each.no_restart_reason, each.restart_in_s) for _, each in node.warnings] == [("the limit", None)]


def test_hangs_never_exhaust_the_limit_on_stalled_restarts():
    node, group = Node(), GroupMachine(JobPlan(1, 1, 1, stalled_restarts=3))
    while node.idle(2000):
        assert node.restart() < 3
        with node.watch as detector:
            group.observed = Observed(stalled_restarts_on_failure=detector.steps.stalled_count_after_failure)
            detector.restart_obstacle = group.restart_obstacle
    assert node.restarts == 3


def test_a_restart_budget_predicts_whether_the_next_restart_is_allowed():
    budget = RestartBudget(2, reset_on_progress=True)
    for expected in (True, True, False):
        assert budget.has_room(after_progress=False) is budget.try_consume() is expected
    assert budget.has_room(after_progress=True)


def test_an_explicit_progress_timeout_takes_precedence():
    assert Node(300.0).idle() == 300


def test_a_replica_that_is_left_behind_as_its_timeout_expires_is_still_restarted():
    node = Node()
    node.report(step=6, restart_timeout_s=100.0)
    assert node.idle(99) is None
    node.watch.on_report(Report(2, is_left_behind=True))
    assert node.idle() == 1


def test_a_replica_that_is_left_behind_late_in_a_long_evaluation_is_not_restarted():
    node = Node()
    node.report(step=6, restart_timeout_s=100.0)
    assert node.idle(position=lambda: node.now) is None
    node.watch.on_report(Report(2, is_left_behind=True))
    assert node.idle(position=lambda: node.now) is None


@pytest.mark.parametrize("other_is", ["still", "moving", "older", "unreachable"])
def test_a_node_restarts_only_if_the_other_nodes_are_known_to_stand_still(other_is):
    node, other, notes = Node(), Node(), {}

    def exchange_for(each):
        def exchange(topic, note):
            notes[each] = note[: IDLE_REPORT.size] if (each, other_is) == (other, "older") else note
            return None if other_is == "unreachable" else list(notes.values())

        return IdleTimeExchange(each.watch, exchange)

    def each_second():
        other.idle(1, lambda: other.now if other_is == "moving" else 0)
        for exchange in exchanges:
            exchange.exchange(1)

    exchanges = [exchange_for(other), exchange_for(node)]
    for exchange in exchanges:
        exchange.close()
    assert node.idle(each_second=each_second) == (100 if other_is == "still" else None)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "moves"),
    [
        ("time.sleep(1000)", False),
        ("subprocess.Popen(['cat']); threading.Event().wait()", False),
        ("for batch in range(10**6): time.sleep(0.01)", True),
        ("list(DataLoader(range(10**6), collate_fn=lambda _: threading.Event().wait(0.02)))", True),
    ],
)
def test_samples_distinguish_a_loop_on_one_line_from_a_blocked_or_polling_call(code, moves, tmp_path):
    with sampled(code, tmp_path) as sample:
        samples, deadline = [], time.monotonic() + 60
        while len(samples) < 8 or not (len(set(samples)) > 8 if moves else len(set(samples[-8:])) == 1):
            assert time.monotonic() < deadline, samples[-8:]
            if (position := sample()) and not isinstance(position, Activity):
                samples.append(repr(position))
            time.sleep(0.05)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("code", "activity"),
    [
        ("subprocess.Popen(['cat']).wait(1000)", Activity.CHILD_PROCESS),
        ("subprocess.check_output(['cat'])", Activity.CHILD_PROCESS),
        ("import os; os.system('cat')", Activity.CHILD_PROCESS),
        ("subprocess.Popen(['cat'], stdout=subprocess.PIPE).stdout.read()", Activity.CHILD_PROCESS),
        ("import hashlib; hashlib.pbkdf2_hmac('sha256', b'', b'', 2**31 - 1)", Activity.COMPUTATION),
    ],
)
def test_samples_show_a_wait_for_a_child_and_one_long_computation(code, activity, tmp_path):
    with sampled(code, tmp_path) as sample:
        until(lambda: sample() is activity)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("wchan", "is_waiting"),
    [
        (b"do_wait", True),
        (b"do_wait.isra.0", True),
        (b"pipe_read", True),
        (b"anon_pipe_read", True),
        (b"futex_wait_queue", False),
        (b"futex_do_wait", False),
    ],
)
def test_a_wait_for_a_child_is_recognized_on_each_kernel(wchan, is_waiting, tmp_path, monkeypatch):
    read_entry = proc.read_entry
    monkeypatch.setattr(
        proc, "read_entry", lambda name: wchan if name.endswith("/wchan") else read_entry(name)
    )
    with sampled("subprocess.Popen(['cat']); threading.Event().wait()", tmp_path) as sample:
        until(lambda: all((sample() is Activity.CHILD_PROCESS) == is_waiting for _ in range(20)))


@pytest.mark.slow
@pytest.mark.parametrize(("task", "is_waiting"), [("time.sleep, (1000,)", True), ("os._exit, (1,)", False)])
@pytest.mark.parametrize("method", ["fork", "forkserver", "spawn"])
def test_a_pool_is_no_reason_to_wait_once_its_worker_has_died(method, task, is_waiting, tmp_path):
    code = (
        "import multiprocessing, os\n"
        "if __name__ == '__main__':\n"
        f"    pool = multiprocessing.get_context({method!r}).Pool(1)\n"
        f"    pool.apply_async({task}).get()"
    )
    with sampled(code, tmp_path) as sample:
        until(lambda: all((sample() is Activity.CHILD_PROCESS) == is_waiting for _ in range(20)))


@contextmanager
def sampled(code, directory):
    """Run the code as a worker, and yield a function that returns its position."""
    loader = "from torch.utils.data import DataLoader" if "DataLoader" in code else ""
    (directory / "train.py").write_text(
        f"import subprocess, threading, time\n{loader}\nprint(flush=True)\n{code}"
    )
    with ExitStack() as stack:
        hook = WorkerHook(stack, diagnose=True, log_imports=False, hosts_store=False, interval_s=1.0)
        assert positions(hook, [0]) is None
        options = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "cwd": directory}
        variables = os.environ | hook.environment(0, os.environ, "")
        options |= {"env": variables, "start_new_session": True}
        worker = stack.enter_context(subprocess.Popen([sys.executable, "train.py"], **options))
        stack.callback(os.killpg, worker.pid, signal.SIGKILL)
        worker.stdout.readline()
        yield lambda: positions(hook, [0])[worker.pid]


LAUNCHER = """
from procguard.agent.command_line.cli import main
from procguard.agent.hangs import limit as standstill
standstill.LIMIT_S_MIN = 0.0
main()
"""
SCRIPT = """
import datetime, os, time, torch
from procguard.adapters.torch import Checkpointer, prepare
model = torch.nn.Linear(2, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
options = dict(checkpoint_dir="saved", snapshot_every=1, timeout=datetime.timedelta(seconds=8))

def train(step):
    attempt = os.environ["TORCHELASTIC_RESTART_COUNT"]
    print(f"{attempt}:{step}")
    time.sleep(1000 if (attempt, step) == ("0", 4) else 0.1)
    optimizer.zero_grad()
    model(torch.ones(2)).sum().backward()
    optimizer.step()
"""
WITH_CHECKPOINTER = """
with Checkpointer(model=model, optimizer=optimizer, **options) as checkpointer:
    for step in range(checkpointer.step, 6):
        train(step)
        checkpointer.end_step()
"""
WITH_PREPARE = """
loader = torch.utils.data.DataLoader(range(9))
manager, model, optimizer, loader = prepare(model, optimizer, loader, **options)
for step in manager.steps(6):
    list(loader.micro_batches())
    train(step)
manager.shutdown()
"""


@pytest.mark.parametrize(
    ("loop", "option"),
    [
        pytest.param(WITH_CHECKPOINTER, "--max-restarts=1", marks=pytest.mark.slow, id="Checkpointer"),
        pytest.param(WITH_PREPARE, "--max-restarts=1", marks=pytest.mark.release, id="one world"),
        pytest.param(WITH_PREPARE, "--replicas=1", marks=pytest.mark.release, id="one replica"),
    ],
)
def test_a_hung_job_is_diagnosed_and_resumes_from_its_snapshot(loop, option, tmp_path, no_leaked_processes):
    pytest.importorskip("torch")
    (tmp_path / "train.py").write_text(SCRIPT + loop)
    done = subprocess.run(
        [sys.executable, "-c", LAUNCHER, option, "--workers-stop-timeout=5", "train.py"],
        cwd=tmp_path,
        env=os.environ | {"PYTHONPATH": str(REPOSITORY)},
        capture_output=True,
        text=True,
        timeout=400,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    assert "1:5" in done.stdout and "1:0" not in done.stdout
    assert "Restarting from the last snapshot" in done.stderr.partition("Starting restart")[0]
    assert "train.py:11" in done.stderr.partition("Starting restart")[0]
