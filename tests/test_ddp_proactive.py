"""End-to-end tests of the DDP example in examples/ddp_proactive, in which replica 0 fails or leaves.

Replica 0 exits gracefully, is killed, is suspended or hangs. The other replicas are the survivors. With
proactive recovery, they are notified of the failure instead of waiting for a timeout.
"""

from __future__ import annotations

import importlib.util
import json
import re
import shlex
import signal
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.guard.processes import MARK, pids_with_mark
from tests.harness.forkserver import ForkServer
from tests.harness.job import TORCHRUN, Job
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY, Process
from tests.harness.waiting import until
from tests.lighthouse.running import Lighthouse

pytestmark = [pytest.mark.slow, pytest.mark.release]

if importlib.util.find_spec("torch") is None:  # only the trainers import it
    pytest.skip("PyTorch is not installed: pip install '.[torch]'", allow_module_level=True)

EXAMPLE = REPOSITORY / "examples" / "ddp_proactive" / "train_ddp_proactive.py"
PRELOADED = ("torch._dynamo", "sklearn.datasets", "procguard.adapters.torch")
FAULTS = ["leave", "kill", "stop", "wedge"]
AT_STEP, STEPS = 3, 30
TIMEOUT_S = 1.5
"""The timeout for collectives, for heartbeats sent from a thread, and for training progress."""
WITH_TWO_SURVIVORS = {("kill", True), ("stop", True), ("stop", False)}
Event = dict[str, Any]


def events(trainer: Process, kind: str) -> list[Event]:
    journal = trainer.log.with_suffix(".jsonl")
    return [
        event for line in journal.read_text().splitlines() if (event := json.loads(line))["event"] == kind
    ]


class Example(Job):
    """A job whose replica 0 fails or leaves at step ``AT_STEP``.

    It has two replicas, or three if the weights of two survivors are compared.
    """

    def start(self, forkserver: ForkServer, lighthouse: str, fault: str, is_proactive: bool) -> None:
        groups = 3 if (fault, is_proactive) in WITH_TWO_SURVIVORS else 2
        job_id = f"{fault}-{'proactive' if is_proactive else 'waiting'}"
        for group in range(groups):
            # torchft's environment variables must work too.
            prefix = "TORCHFT" if group == 1 else "PROCGUARD"
            environ = {
                f"{prefix}_LIGHTHOUSE": f"http://{lighthouse}",
                f"{prefix}_PROACTIVE_RECOVERY": int(is_proactive),
                "PROCGUARD_JOB_ID": job_id,
                "REPLICA_GROUP_ID": group,
                "NUM_REPLICA_GROUPS": groups,
            }
            options = [f"--how={fault}", f"--at-step={AT_STEP}", f"--steps={STEPS}", "--step-time-ms=20"]
            options += [f"--timeout={TIMEOUT_S}", f"--progress-timeout={TIMEOUT_S}"]
            name = f"{job_id}-{group}"
            self.fork(
                forkserver,
                self.directory,
                EXAMPLE,
                *options,
                f"--journal={self.directory / name}.jsonl",
                name=name,
                **environ,
            )
        self.victim, *self.survivors = self.processes


@pytest.fixture(scope="module")
def jobs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[tuple[str, bool], Example]]:
    """Run one job for each fault, with and without proactive recovery, concurrently on one lighthouse.

    Yield the jobs, keyed by fault and ``is_proactive``, after their survivors have exited.
    """
    directory = tmp_path_factory.mktemp("ddp")
    jobs = {(fault, flag): Example(directory) for fault in FAULTS for flag in (True, False)}
    with ExitStack() as stack:
        flags = f"--state-dir={directory / 'state'}", f"--thread-heartbeat-timeout-ms={TIMEOUT_S * 1000:.0f}"
        lighthouse = stack.enter_context(Lighthouse("--port=0", *flags)).listening()
        forkserver = ForkServer("tests.harness.script_forkserver", *PRELOADED, **{MARK: str(directory)})
        stack.callback(await_no_processes, directory)
        stack.callback(forkserver.close)
        for key, job in jobs.items():
            stack.enter_context(job).start(forkserver, f"127.0.0.1:{lighthouse.port}", *key)
        for job in jobs.values():
            job.wait(job.survivors)
        yield jobs


def await_no_processes(mark: Path) -> None:
    """Wait until no tagged process is left. Listeners exit after they report their trainer's exit."""
    until(lambda: not pids_with_mark(str(mark)), "all listeners exit")


@pytest.mark.parametrize("is_proactive", [True, False], ids=["proactive", "waiting"])
@pytest.mark.parametrize("fault", FAULTS)
def test_survivors_train_to_the_last_step_after_replica_0_fails_or_leaves(
    jobs: dict[tuple[str, bool], Example], fault: str, is_proactive: bool
) -> None:
    """Their loss must decrease."""
    job = jobs[fault, is_proactive]
    (ending,) = events(job.victim, "ending")
    assert ending["step"] == AT_STEP and ending["how"] == fault
    for survivor in job.survivors:
        assert survivor.returncode == 0, job.logs()
        assert len(events(survivor, "end")) == 1
        steps = events(survivor, "step")
        committed = [step["step"] for step in steps if step["committed"]]
        assert committed == sorted(set(committed)) and committed[-1] == STEPS
        lost_a_step = not all(step["committed"] for step in steps)
        # A survivor may commit every step if it learns of the failure before it starts the all-reduce.
        assert lost_a_step or is_proactive or "requesting a new quorum" in survivor.output, job.logs()
        losses = [step["loss"] for step in steps if step["committed"]]
        assert sum(losses[-5:]) / 5 < losses[0] - 0.2, losses


@pytest.mark.parametrize(("fault", "is_proactive"), sorted(WITH_TWO_SURVIVORS))
def test_two_survivors_finish_with_equal_weights(
    jobs: dict[tuple[str, bool], Example], fault: str, is_proactive: bool
) -> None:
    job = jobs[fault, is_proactive]
    (first,), (second,) = (events(survivor, "end") for survivor in job.survivors)
    assert first["weights"] == second["weights"], job.logs()


CAUSES = {"leave": "left", "kill": "SIGKILL", "stop": "stopped", "wedge": "no progress"}


@pytest.mark.parametrize("fault", FAULTS)
def test_with_proactive_recovery_survivors_are_notified_of_why_replica_0_is_gone(
    jobs: dict[tuple[str, bool], Example], fault: str
) -> None:
    job = jobs[fault, True]
    for survivor in job.survivors:
        notifications = events(survivor, "told")
        assert notifications[0]["replica_id"] == "0" and CAUSES[fault] in notifications[0]["cause"]
        assert notifications[0]["left"] == (fault == "leave")
        kind = "departure" if fault == "leave" else "failure"
        assert f"Peer {kind} received: replica 0" in survivor.output


def test_without_proactive_recovery_a_suspended_peer_causes_a_collective_timeout(
    jobs: dict[tuple[str, bool], Example],
) -> None:
    """The survivors receive no failure notification."""
    job = jobs["stop", False]
    assert [events(survivor, "told") for survivor in job.survivors] == [[], []]
    # The first survivor to time out aborts the collective, which can fail the other's before its own timeout.
    logs = [survivor.output for survivor in job.survivors]
    assert any("took longer than 1.5 s" in log for log in logs), job.logs()
    assert all(re.search("will not commit: .*(took (longer|too long)|closed its)", log) for log in logs), (
        job.logs()
    )


README = EXAMPLE.with_name("README.md")


def commands_of_the_readme() -> list[list[str]]:
    """Return the arguments of the README's torchrun commands."""
    lines = [line for line in README.read_text().splitlines() if "torchrun" in line and "=" in line]
    return [shlex.split(line) for line in lines if line.startswith("PROCGUARD_")]


def test_the_torchrun_commands_in_the_example_readme_train_to_completion(tmp_path: Path) -> None:
    """Replica 0 leaves mid-training, and replica 1 is notified and finishes.

    The README's commands are run with free ports and with extra options that shorten the run.
    """
    ours = {"29510": str(reserve_ports()), "29600": str(reserve_ports()), "29601": str(reserve_ports())}
    ports = re.compile("|".join(ours))
    options = "--how=leave --steps=10 --step-time-ms=20"
    with ExitStack() as stack:
        port = f"--port={ours['29510']}"
        lighthouse = stack.enter_context(Lighthouse(port, f"--state-dir={tmp_path / 'state'}"))
        lighthouse.listening()
        stack.callback(await_no_processes, tmp_path)
        job = stack.enter_context(Job(tmp_path, **{MARK: tmp_path}))
        for line in commands_of_the_readme():
            words = [ports.sub(lambda match: ours[match[0]], word) for word in line]
            command = *TORCHRUN, *words[words.index("torchrun") + 1 :], *options.split()
            variables = dict(word.split("=", 1) for word in words[: words.index("torchrun")])
            job.spawn(*command, cwd=REPOSITORY, stop_signal=signal.SIGTERM, **variables)
        first, second = (process.finish() for process in job.processes)
    assert "[replica 0] step 3: leave" in first and "stopping its listener" in first
    assert "Peer departure received: replica 0" in second
    assert "[replica 1] done at step 10" in second
