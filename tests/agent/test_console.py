"""The complete console output of real ``procguard-run`` jobs, and the temporary files that they leave.

In the expected text, ``<n>`` is a number, ``<time>`` a duration, ``<host>`` this host, and ``<*>`` any text.
"""

from __future__ import annotations

import json
import os
import re
import signal
import socket
import sys
from functools import partial
from pathlib import Path

import pytest

from procguard.agent.command_line import cli
from procguard.agent.discovery.hosting_thread import OPEN_TO_ALL
from procguard.cli.stored_report import stored_report
from tests.compatibility.release import LATEST, unpack
from tests.harness.job import PROCGUARD_RUN
from tests.harness.ports import master_port
from tests.harness.process import send_to_all
from tests.harness.waiting import DEADLINE_S, until

pytestmark = pytest.mark.slow

REPLICA = """\
import os, time
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

name, weights = os.environ["REPLICA_GROUP_ID"] + os.environ["RANK"], np.zeros(1)
manager = Manager(RingProcessGroup(), lambda state: np.copyto(weights, state), lambda: weights, 1)
together = 0
while not manager.should_stop():
    if os.path.exists(f"fault-{name}"):
        os.rename(f"fault-{name}", "fault")
        exec(open("fault").read())
    manager.start_quorum()
    time.sleep(0.05)
    manager.allreduce(finish := np.full(1, float(os.path.exists("finish")))).wait()
    if manager.should_commit():
        together += manager.num_participants() == 2
        if together == 20:
            open(f"ready-{name}-{os.getpid()}", "w").close()
        if finish[0] and manager.current_step() >= int(open("finish").read()):
            break
        if name == "00":
            open(f"step-{manager.current_step()}", "w").close()
manager.shutdown()
"""
WORKER = """\
import os, time
from procguard.client import report_step

name = os.environ["RANK"]
is_first = not os.path.exists("fault")
report_step(7 if is_first else 8)
open(f"ready-{name}-{os.getpid()}", "w").close()
while not os.path.exists("finish"):
    if os.path.exists(f"fault-{name}"):
        os.rename(f"fault-{name}", "fault")
        exec(open("fault").read())
    time.sleep(0.02)
"""
PLACEHOLDERS = {
    "<n>": r"[\d.]+",
    "<time>": r"(\d+ min )?[\d.]+ m?s",
    "<host>": re.escape(socket.gethostname()),
    "<*>": ".*",
}
REPLICAS = ("--replicas=2", "--nproc-per-node=2", "--checkpoint-dir=out")
FIRST = (
    "Running train.py with 2 replicas on <host>. Started a lighthouse. "
    "Inspect the job with: procguard status --lighthouse 127.0.0.1:<n>"
)
FIRST_OF_WORKERS = "Running train.py with 2 workers on <host>."
CONTINUES = "Training continues on 1 of 2 replicas."
BACK = "step <n>: replica 1 is back after <time>, healed from replica 0. No steps were lost."
REPORT = "<n> % goodput. Report: <*>out/report.html"
SLOW_START = re.compile(
    r"^(\[replica \d\] |)procguard-run: Possible hang .* after the workers started\).*\n"
    r"(\1(Stack of|  ).*\n)*",
    re.MULTILINE,
)
"""The correct warning if a loaded machine takes longer to start the workers than a short timeout."""
KILL = "os.kill(os.getpid(), 9)"


class Console:
    """One node of a job, and its stderr."""

    def __init__(self, job, launcher):
        self.launcher, self.directory, self.write = launcher, job.directory, job.write
        self._job = job

    def wait_until_ready(self, count):
        self._job.until(lambda: len(list(self.directory.glob("ready-*"))) >= count, "all ranks train")
        return self

    def read_until(self, text):
        self.launcher.expect(re.escape(text), DEADLINE_S)

    def finish(self):
        self.write("finish", str(len(list(self.directory.glob("step-*"))) + 10))

    def expect(self, exit_code, *expected, edit=str):
        self.console = edit(self.launcher.communicate(DEADLINE_S)[1])
        print(self.console)
        lines = [line for line in self.console.splitlines() if not line.startswith("  ")]
        assert (self.launcher.returncode, len(lines)) == (exit_code, len(expected))
        for line, text in zip(lines, expected, strict=True):
            parts = re.split("(<n>|<time>|<host>|<[*]>)", f"procguard-run: {text}")
            assert re.fullmatch("".join(PLACEHOLDERS.get(part) or re.escape(part) for part in parts), line)


@pytest.fixture
def start(job):
    port = f"--master-port={master_port()}"
    return lambda script, *options, **variables: Console(job, job.launch(script, port, *options, **variables))


def test_a_clean_run_of_replicas_prints_two_lines_and_leaves_no_temporary_files(start, tmp_path):
    job = start(REPLICA, *REPLICAS).wait_until_ready(4)
    job.finish()
    job.expect(0, FIRST, f"Finished at step <n> in <time>. No failures, {REPORT}")
    assert not list(tmp_path.glob("procguard*"))


@pytest.mark.subset("crash")
@pytest.mark.parametrize(
    ("fault", "options", "what"),
    [
        (KILL, (), "was killed by SIGKILL (rank 1)"),
        (
            "time.sleep(1000)",
            ("--progress-timeout=5", "--workers-stop-timeout=1"),
            "failed: the workers hung: <*>train.py:12<*>",
        ),
    ],
    ids=["crash", "hang"],
)
def test_a_replicas_failure_and_its_recovery_take_one_line_each(start, fault, options, what):
    job = start(REPLICA, *REPLICAS, *options).wait_until_ready(4)
    job.write("fault-11", fault)
    job.read_until("is back")
    job.finish()
    last = f"Finished at step <n> in <time>. 1 failure, {REPORT}"
    job.expect(
        0,
        FIRST,
        f"step <n>: replica 1 (<host>) {what}. {CONTINUES}",
        BACK,
        last,
        edit=partial(SLOW_START.sub, ""),
    )


@pytest.mark.release
def test_a_diverged_replica_is_named_once_with_its_host(start, tmp_path):
    script = REPLICA.replace("weights, 1)", "weights, 1, check_state_every=2)").replace("() == 2", "() == 3")
    job = start(script, "--replicas=3", *REPLICAS[1:]).wait_until_ready(6)
    job.write("fault-11", "weights += 1")
    job.read_until("diverged")
    job.finish()
    cause = "diverged from the majority"
    job.expect(
        0,
        FIRST.replace("2 replicas", "3 replicas"),
        f"step <n>: replica 1 (<host>) {cause}. If <*> may_differ.",
        "Finished at step <n> in <time>. No failures, <n> % goodput. Replicas diverged during training.<*>",
    )
    assert cause in stored_report(str(tmp_path / "out"), as_json=False, as_html=False)


@pytest.mark.release
@pytest.mark.parametrize("is_preempted", [False, True], ids=["lost", "preempted"])
def test_the_surviving_node_names_a_node_that_is_gone(start, is_preempted):
    options = (*REPLICAS, "--nnodes=2", "--master-addr=127.0.0.1")
    job, other = (start(REPLICA, *options, f"--node-rank={rank}") for rank in range(2))
    job.wait_until_ready(4)
    if is_preempted:
        other.launcher.terminate()
        other.expect(
            143,
            "Running train.py with 2 replicas on 2 nodes. Inspect the job with: <*>",
            "This node left the job at step <n> after <time>. Received SIGTERM on <host>.",
        )
    else:
        other.launcher.lose()
    job.read_until(CONTINUES)
    job.finish()
    what, failures = (
        ("left after receiving SIGTERM (rank <n>)", "No failures")
        if is_preempted
        else ("failed: connection lost (rank <n>)", "1 failure")
    )
    job.expect(
        0,
        FIRST.replace("<host>", "2 nodes").replace("Inspect", f"{OPEN_TO_ALL}. Inspect"),
        f"step <n>: replica 1 (<host>) {what}. {CONTINUES}",
        f"Finished at step <n> in <time>. {failures}, {REPORT}",
    )


@pytest.mark.release
def test_sigterm_to_every_process_stops_all_nodes_without_further_lines(start):
    """Slurm and systemd signal the helper processes too, including the lighthouse."""
    script = REPLICA.replace("weights, 1)", "weights, 1, stop_signals=['SIGTERM'], stop_scope='job')")
    options = (*REPLICAS, "--nnodes=2", "--master-addr=127.0.0.1")
    jobs = [start(script, *options, f"--node-rank={rank}") for rank in range(2)]
    jobs[0].wait_until_ready(4)
    send_to_all([process for job in jobs for process in job.launcher.family()], signal.SIGTERM)
    without_waits = partial(re.sub, r".*Still waiting for local rank.*\n", "")  # on a busy machine
    for job in jobs:
        job.expect(143, "Running <*>", "Stopped at step <n> after <time>. No failures<*>", edit=without_waits)


STEPS = """\
import itertools, os, time
from procguard.client import report_step

for step in itertools.count(1):
    report_step(step)
    time.sleep(0.02)
    if step == 50:
        open(f"ready-{os.getpid()}", "w").close()
    if os.path.exists("finish"):
        break
"""


@pytest.mark.subset("kill-1 failure-other")
@pytest.mark.parametrize("first_node", [0, 1], ids=["writer", "other"])
@pytest.mark.parametrize(("fault", "failures"), [("kill", "1 failure"), ("terminate", "No failures")])
def test_a_node_and_the_spare_that_replaced_its_peer_end_with_the_same_line(
    start, first_node, fault, failures
):
    options = "--nnodes=2", "--checkpoint-dir=out", "--local-addr=127.0.0.1"
    script = f"import os; open('rank-' + os.environ['RANK'], 'w').write(str(os.getppid()))\n{STEPS}"
    nodes = [start(script, *options) for _ in range(3)]
    nodes[0].wait_until_ready(2)
    pid = int((nodes[0].directory / f"rank-{first_node}").read_text())
    (gone,) = [each for each in nodes if each.launcher.pid == pid]
    until(lambda: list(gone.directory.glob("out/.procguard-report/*.1.json")), "the record is stored")
    getattr(gone.launcher, fault)()
    gone.wait_until_ready(4).finish()
    (last,) = {each.launcher.finish().splitlines()[-1] for each in nodes if each is not gone}
    assert re.search(rf"Finished at step \d+ in .*\. {failures}, .* goodput", last)


@pytest.mark.release
@pytest.mark.parametrize(("reaction", "failures"), [(KILL, "1 failure"), ("None", "No failures")])
def test_a_kill_during_a_preemption_is_a_failure_unless_the_launcher_sends_it(start, reaction, failures):
    script = f"import os, signal\nsignal.signal(signal.SIGTERM, lambda *_: {reaction})\n{STEPS}"
    timeout = f"--shutdown-timeout={60 if reaction == KILL else 1}"
    job = start(script, "--nproc-per-node=3", timeout).wait_until_ready(3)
    job.launcher.terminate()
    assert failures in job.launcher.communicate(DEADLINE_S)[1].splitlines()[-1]


def test_sigterm_that_reaches_the_workers_before_their_launcher_is_no_failure(start):
    script = "import os, signal\n" + STEPS.replace("open(f", "os.kill(os.getpid(), signal.SIGTERM); open(f")
    once = "import os, time\nif os.environ['TORCHELASTIC_RESTART_COUNT'] == '1':\n"
    once += "    open('ready-1', 'w'); time.sleep(1000)\n"
    job = start(once + script, "--max-restarts=1", "--checkpoint-dir=out").wait_until_ready(1)
    job.launcher.terminate()
    assert "No failures" in job.launcher.communicate(DEADLINE_S)[1].splitlines()[-1]


@pytest.mark.core
def test_the_last_line_has_the_last_step_although_reports_are_rate_limited(start):
    script = "from procguard.client import report_step\nfor step in range(1001): report_step(step)"
    start(script).expect(0, "Running <*>", "Finished at step 1000 <*>")


@pytest.mark.release
def test_a_long_error_of_all_nodes_appears_once_on_each(start):
    fault = "            raise UsageError('The state differs. ' + 'Register it. ' * 40)\n"
    script = "from procguard.errors import UsageError\n" + REPLICA.replace("            break\n", fault)
    options = (*REPLICAS, "--nnodes=2", "--master-addr=127.0.0.1")
    jobs = [start(script, *options, f"--node-rank={rank}") for rank in range(2)]
    jobs[0].wait_until_ready(4).finish()
    for job in jobs:
        console = job.launcher.communicate(timeout=60)[1]
        print(console)
        assert (job.launcher.returncode, console.count("The state differs")) == (2, 1)
        assert "job continues" not in console


@pytest.mark.release
def test_a_second_crash_before_rejoining_is_a_second_failure(start, tmp_path):
    again = f"import os\nif os.path.exists('fault'):\n    os.remove('fault')\n    {KILL}\n"
    job = start(again + REPLICA, "--replicas=2", "--checkpoint-dir=out").wait_until_ready(2)
    job.write("fault-10", KILL)
    job.read_until("is back")
    job.finish()
    killed = f"step <n>: replica 1 (<host>) <*>killed by SIGKILL. {CONTINUES}"
    job.expect(0, FIRST, killed, killed, BACK, f"Finished at step <n> in <time>. 2 failures, {REPORT}")
    assert json.loads(stored_report(str(tmp_path / "out"), as_json=True, as_html=False))["failures"] == 2


@pytest.mark.release
def test_a_warning_of_all_ranks_appears_once_per_occurrence(start):
    script = (
        "import logging, os, procguard.snapshots.server.writer as writer\n"
        "for _ in range(2):\n"
        "    logging.getLogger(writer.__name__).warning('Saved in %d ms', os.getpid())\n"
    )
    job = start(script + WORKER, *REPLICAS).wait_until_ready(4)
    job.finish()
    assert job.launcher.communicate(timeout=60)[1].count("Saved in") == 2


@pytest.mark.release
def test_a_lost_node_is_reported_with_the_lighthouse_of_the_last_release(start, job, tmp_path):
    (source := tmp_path / "release").mkdir()
    command = "-m", "procguard.lighthouse.cli", "--port=0", "--state-dir=state", "--heartbeat-timeout-ms=5000"
    lighthouse = job.spawn(sys.executable, *command, cwd=source, PYTHONPATH=unpack(LATEST, source))
    address = lighthouse.expect(r"listening on ([\d.]+:\d+)")[1]
    options = "--replicas=2", "--nnodes=2", "--rdzv-id=job"
    node, other = (
        start(REPLICA, *options, f"--node-rank={rank}", PROCGUARD_LIGHTHOUSE=address) for rank in range(2)
    )
    node.wait_until_ready(2)
    other.launcher.lose()
    node.read_until(CONTINUES)
    node.finish()
    assert "1 failure" in node.launcher.finish()


@pytest.mark.release
def test_a_launch_does_not_use_the_directory_of_the_launch_that_started_it(start, tmp_path):
    (outer := tmp_path / "outer").mkdir()
    job = start(WORKER, PROCGUARD_LAUNCH_DIRECTORY=str(outer)).wait_until_ready(1)
    assert not list(outer.iterdir())
    job.finish()


@pytest.mark.core
def test_ctrl_c_before_the_workers_start_prints_the_last_line(monkeypatch, capfd):
    def interrupt(plan, console):
        console.open("Running")
        raise KeyboardInterrupt

    monkeypatch.setattr(cli, "_launch", interrupt)
    monkeypatch.setattr(signal, "signal", lambda *_: None)
    with pytest.raises(SystemExit, match="130"):
        cli.main([__file__])
    assert "Received SIGINT" in capfd.readouterr().err


@pytest.mark.release
@pytest.mark.parametrize("level", ["WARNING", "DEBUG"])
def test_a_misspelled_option_of_prepare_is_not_restarted(start, tmp_path, level):
    pytest.importorskip("torch")
    script = (
        "import os, torch.distributed as dist\n"
        "from procguard.adapters.torch import prepare\n"
        "open(f'started-{os.getpid()}', 'w').close()\n"
        "dist.init_process_group('gloo')\n"
        "prepare(None, None, None, checkpoint_dri='out')\n"
    )
    launcher = start(script, "--max-restarts=3", LOGLEVEL=level).launcher
    console = launcher.communicate(timeout=120)[1]
    assert "'checkpoint_dri' is not an option; use checkpoint_dir" in console
    assert ("\nTraceback" in console) == (level == "DEBUG")
    assert (launcher.returncode, len(list(tmp_path.glob("started-*")))) == (2, 1)


@pytest.mark.release
def test_an_invalid_option_names_the_scripts_line_instead_of_generated_code(start):
    script = "from procguard.snapshots.options import *\nCheckpointOptions('out', keep_checkpoints=-3)"
    start(script).expect(2, "Running <*>", "UsageError at train.py:2: keep_checkpoints<*>", "Failed <*>")


@pytest.mark.release
def test_a_deliberate_error_does_not_hide_the_crash_of_another_rank(start):
    job = start(WORKER, "--nproc-per-node=2").wait_until_ready(2)
    job.write("next", KILL)
    job.write(
        "fault-0",
        "import atexit, procguard.errors\n"
        "atexit.register(lambda: (os.rename('next', 'fault-1'), time.sleep(1000)))\n"
        "raise procguard.errors.UsageError('bad')",
    )
    crash = "In addition, rank 1 (<host>) was killed by SIGKILL."
    job.expect(1, FIRST_OF_WORKERS, "UsageError at <*>", crash, "Failed <*>")


@pytest.mark.core
def test_a_clean_run_of_workers_prints_two_lines(start):
    start("", "--nproc-per-node=2").expect(0, FIRST_OF_WORKERS, "Finished in <time>. No failures.")


@pytest.mark.subset("crash")
@pytest.mark.parametrize(
    ("fault", "options", "lines"),
    [
        (KILL, (), ["step 7: rank 1 (<host>) was killed by SIGKILL. Starting restart 1 of 1."]),
        (
            "time.sleep(1000)",
            ("--progress-timeout=3",),
            ["step 7: the workers hung: no step for <*>stacks.txt).", "Starting restart 1 of 1."],
        ),
    ],
    ids=["crash", "hang"],
)
def test_a_workers_failure_is_told_with_the_time_that_it_cost(start, fault, options, lines):
    job = start(WORKER, "--nproc-per-node=2", "--max-restarts=1", *options).wait_until_ready(2)
    job.write("fault-1", fault)
    job.read_until("caught up")
    job.finish()
    last = "Finished at step 8 in <time>. 1 failure<*>"
    job.expect(
        0,
        FIRST_OF_WORKERS,
        *lines,
        "step 8: training has caught up after <time>.",
        last,
        edit=partial(SLOW_START.sub, ""),
    )


@pytest.mark.release
@pytest.mark.parametrize(
    ("number", "name"), [(signal.SIGUSR2, "SIGUSR2"), (signal.SIGRTMIN + 3, "signal <n>")]
)
def test_a_preemption_signal_is_named_as_it_was_sent(start, number, name):
    job = start(WORKER, "--nproc-per-node=2").wait_until_ready(2)
    os.kill(job.launcher.pid, number)
    job.expect(143, FIRST_OF_WORKERS, f"Stopped <*> Received {name} on <host>.<*>")


@pytest.mark.release
def test_a_hang_dumps_no_threads_into_a_console_that_is_a_file(job, tmp_path):
    to_file = "sh", "-c", 'exec "$@" >console 2>&1', "sh", *PROCGUARD_RUN
    job.launch(WORKER, "--standalone", "--progress-timeout=2", launcher=to_file).wait()
    assert "Failed at step 7" in (console := (tmp_path / "console").read_text())
    assert "most recent call first" not in console
    assert "train.py" in next(tmp_path.rglob("stacks.txt")).read_text()


def test_workers_restart_without_a_lost_node(job):
    options = ("--nnodes=1:2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{master_port()}")
    options += ("--rdzv-id=job", "--rdzv-conf=last_call_timeout=0.1")
    script = WORKER.replace("report_step(7 if is_first else 8)", "")
    node = Console(job, job.launch(script, *options)).wait_until_ready(1)
    Console(job, job.launch(script, *options)).wait_until_ready(3).launcher.lose()
    node.wait_until_ready(4).finish()
    restart = "Restarting all workers (not counted toward --max-restarts)."
    node.expect(
        0,
        "Running train.py with 1 worker on <host>.<*>",
        f"<host>-<*> is waiting to join. {restart}",
        f"<host> was lost: <*>. {restart}",
        "Finished in <time>. 1 failure.",
        # A slow rendezvous puts the restart on its own line, after a notice of the wait.
        edit=partial(re.sub, r"(\n.*Still waiting.*)?\nprocguard-run: Restarting", " Restarting"),
    )


@pytest.mark.parametrize("options", [REPLICAS, ("--nproc-per-node=2",)], ids=["replicas", "workers"])
class TestBothKindsOfJob:
    @pytest.mark.release
    def test_a_deliberate_error_appears_once_and_its_traceback_is_kept(self, start, options):
        job = start(
            "from procguard.errors import UsageError\nraise UsageError('\\x1b[2J is bad. Use 1')", *options
        )
        error = r"UsageError at train.py:2: \x1b[2J is bad. Use 1 (traceback: <*>)"
        job.expect(2, "Running <*>", error, "Failed after <time>.<*> Exit code 2.<*>")
        assert 'train.py", line 2' in Path(re.search(r"traceback: (.*)\)", job.console)[1]).read_text()

    @pytest.mark.subset("workers")
    def test_ctrl_c_prints_no_traceback(self, start, options):
        job = start(WORKER, *options).wait_until_ready(4 if options is REPLICAS else 2)
        job.launcher.send_signal(signal.SIGINT)
        job.expect(
            130, "Running <*>", "Stopped <*>after <time>. No failures<*>. Received SIGINT on <host>.<*>"
        )

    @pytest.mark.release
    def test_the_one_temporary_directory_is_removed_after_sigkill(self, start, options, tmp_path):
        (temporary := tmp_path / "tmp").mkdir()
        job = start(WORKER, *options, TMPDIR=str(temporary)).wait_until_ready(2)
        assert len(list(temporary.iterdir())) == 1
        job.launcher.kill()
        until(lambda: not list(temporary.iterdir()), "the directory is removed")
