"""End-to-end tests of the DDP example in examples/ddp_proactive, in which replica 0 fails or leaves.

Replica 0 exits gracefully, is killed, is suspended or hangs. The other replicas are the survivors. With
proactive recovery, they are notified of the failure instead of waiting for a timeout.
"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import shlex
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil
import pytest

from tests.forkserver import Child, ForkServer
from tests.lighthouse.running import DEADLINE_S, REPOSITORY, Lighthouse, free_ports

if importlib.util.find_spec("torch") is None:  # only the trainers import it
    pytest.skip("PyTorch is not installed: pip install 'procguard[torch]'", allow_module_level=True)

FAULTS = ["leave", "kill", "stop", "wedge"]
AT_STEP, STEPS = 3, 30
TIMEOUT_S = 1.5
"""The timeout for collectives, for heartbeats sent from a thread, and for training progress."""
WITH_TWO_SURVIVORS = {("kill", True), ("stop", True), ("stop", False)}
TRAINING_TIMEOUT_S = 3 * DEADLINE_S
"""The timeout for all jobs together, on a loaded machine."""
MARK = "PROCGUARD_TEST_DDP"
Event = dict[str, Any]


class Trainer(Child):
    """One replica of a job."""

    def __init__(self, directory: Path, name: str) -> None:
        super().__init__(directory / f"{name}.log")
        self.journal = directory / f"{name}.jsonl"

    def events(self, kind: str) -> list[Event]:
        lines = self.journal.read_text().splitlines() if self.journal.exists() else []
        return [event for line in lines if (event := json.loads(line))["event"] == kind]


class Job:
    """A job whose replica 0 fails or leaves at step ``AT_STEP``.

    It has two replicas, or three if the weights of two survivors are compared.
    """

    def __init__(self, directory: Path, fault: str, is_proactive: bool) -> None:
        self.groups = 3 if (fault, is_proactive) in WITH_TWO_SURVIVORS else 2
        self.name = f"{fault}-{'proactive' if is_proactive else 'waiting'}"
        self.fault, self.is_proactive = fault, is_proactive
        self.victim, *self.survivors = [
            Trainer(directory, f"{self.name}-{group}") for group in range(self.groups)
        ]

    def start(self, forkserver: ForkServer, lighthouse: str) -> None:
        for group, trainer in enumerate([self.victim, *self.survivors]):
            # torchft's environment variables must work too.
            prefix = "TORCHFT" if group == 1 else "PROCGUARD"
            environ = {
                f"{prefix}_LIGHTHOUSE": f"http://{lighthouse}",
                f"{prefix}_PROACTIVE_RECOVERY": str(int(self.is_proactive)),
                "PROCGUARD_JOB_ID": self.name,
                "REPLICA_GROUP_ID": str(group),
                "NUM_REPLICA_GROUPS": str(self.groups),
            }
            options = [f"--how={self.fault}", f"--at-step={AT_STEP}", f"--steps={STEPS}", "--step-time-ms=20"]
            limits = [f"--timeout={TIMEOUT_S}", f"--progress-timeout={TIMEOUT_S}"]
            forkserver.start(trainer, [*options, *limits, f"--journal={trainer.journal}"], environ)

    @property
    def has_finished(self) -> bool:
        return all(survivor.code is not None for survivor in self.survivors)

    def tail(self) -> str:
        trainers = [self.victim, *self.survivors]
        return "\n".join(
            f"{t.log.name} {t.code}\n{t.log.read_text()[-2000:]}" for t in trainers if t.log.exists()
        )


@pytest.fixture(scope="module")
def jobs(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[tuple[str, bool], Job]]:
    """Run one job for each fault, with and without proactive recovery, concurrently on one lighthouse.

    Yield the jobs, keyed by fault and ``is_proactive``, after their survivors have exited.
    """
    directory = tmp_path_factory.mktemp("ddp")
    jobs = {(fault, flag): Job(directory, fault, flag) for fault in FAULTS for flag in (True, False)}
    with ExitStack() as stack:
        timeout_flag = f"--thread-heartbeat-timeout-ms={TIMEOUT_S * 1000:.0f}"
        port = f"--port={free_ports()}"
        lighthouse = stack.enter_context(Lighthouse(port, f"--state-dir={directory / 'state'}", timeout_flag))
        lighthouse.listening()
        forkserver = ForkServer("tests.ddp_forkserver", environ={MARK: str(directory)})
        stack.callback(_await_no_processes, str(directory))
        stack.callback(forkserver.close)
        for job in jobs.values():
            job.start(forkserver, f"127.0.0.1:{port.partition('=')[2]}")
        deadline = time.monotonic() + TRAINING_TIMEOUT_S
        while not all(job.has_finished for job in jobs.values()):
            late = [job.tail() for job in jobs.values() if not job.has_finished]
            assert time.monotonic() < deadline, "\n".join(late)
            time.sleep(0.05)
        yield jobs


def _await_no_processes(mark: str) -> None:
    """Wait until no tagged process is left. Listeners exit after they report their trainer's exit."""
    deadline = time.monotonic() + DEADLINE_S
    while left := [process for process in psutil.process_iter() if _has_tag(process, mark)]:
        assert time.monotonic() < deadline, left
        time.sleep(0.05)


def _has_tag(process: psutil.Process, mark: str) -> bool:
    try:
        return process.environ().get(MARK) == mark
    except psutil.Error:
        return False


@pytest.mark.parametrize("is_proactive", [True, False], ids=["proactive", "waiting"])
@pytest.mark.parametrize("fault", FAULTS)
def test_survivors_train_to_the_last_step_after_replica_0_fails_or_leaves(
    jobs: dict[tuple[str, bool], Job], fault: str, is_proactive: bool
) -> None:
    """Their loss must decrease."""
    job = jobs[fault, is_proactive]
    (ending,) = job.victim.events("ending")
    assert ending["step"] == AT_STEP and ending["how"] == fault
    for survivor in job.survivors:
        assert survivor.code == 0, job.tail()
        assert len(survivor.events("end")) == 1
        steps = survivor.events("step")
        committed = [step["step"] for step in steps if step["committed"]]
        assert committed == sorted(set(committed)) and committed[-1] == STEPS
        lost_a_step = not all(step["committed"] for step in steps)
        # A survivor may commit every step if it learns of the failure before it starts the all-reduce.
        assert lost_a_step or is_proactive or "requesting a new quorum" in survivor.log.read_text(), (
            job.tail()
        )
        losses = [step["loss"] for step in steps if step["committed"]]
        assert sum(losses[-5:]) / 5 < losses[0] - 0.2, losses


@pytest.mark.parametrize(("fault", "is_proactive"), sorted(WITH_TWO_SURVIVORS))
def test_two_survivors_finish_with_equal_weights(
    jobs: dict[tuple[str, bool], Job], fault: str, is_proactive: bool
) -> None:
    job = jobs[fault, is_proactive]
    (first,), (second,) = (survivor.events("end") for survivor in job.survivors)
    assert first["weights"] == second["weights"], job.tail()


CAUSES = {"leave": "left", "kill": "SIGKILL", "stop": "stopped", "wedge": "no progress"}


@pytest.mark.parametrize("fault", FAULTS)
def test_with_proactive_recovery_survivors_are_notified_of_why_replica_0_is_gone(
    jobs: dict[tuple[str, bool], Job], fault: str
) -> None:
    job = jobs[fault, True]
    for survivor in job.survivors:
        notifications = survivor.events("told")
        assert notifications[0]["replica_id"] == "0" and CAUSES[fault] in notifications[0]["cause"]
        assert notifications[0]["left"] == (fault == "leave")
        kind = "departure" if fault == "leave" else "failure"
        assert f"Peer {kind} received: replica 0" in survivor.log.read_text()


def test_without_proactive_recovery_a_suspended_peer_causes_a_collective_timeout(
    jobs: dict[tuple[str, bool], Job],
) -> None:
    """The survivors receive no failure notification."""
    job = jobs["stop", False]
    assert [survivor.events("told") for survivor in job.survivors] == [[], []]
    # The first survivor to time out aborts the collective, which can fail the other's before its own timeout.
    logs = [survivor.log.read_text() for survivor in job.survivors]
    assert any("took longer than 1.5 s" in log for log in logs), job.tail()
    assert all(re.search("will not commit: .*(took (longer|too long)|closed its)", log) for log in logs), (
        job.tail()
    )


README = REPOSITORY / "examples" / "ddp_proactive" / "README.md"


def commands_of_the_readme() -> list[list[str]]:
    """Return the arguments of the README's torchrun commands."""
    lines = [line for line in README.read_text().splitlines() if "torchrun" in line and "=" in line]
    return [shlex.split(line) for line in lines if line.startswith("PROCGUARD_")]


def test_the_torchrun_commands_in_the_example_readme_train_to_completion(tmp_path: Path) -> None:
    """Replica 0 leaves mid-training, and replica 1 is notified and finishes.

    The README's commands are run with free ports and with extra options that shorten the run.
    """
    ours = {"29510": str(free_ports()), "29600": str(free_ports()), "29601": str(free_ports())}
    ports = re.compile("|".join(ours))
    options = "--how=leave --steps=10 --step-time-ms=20"
    with ExitStack() as stack:
        port = f"--port={ours['29510']}"
        lighthouse = stack.enter_context(Lighthouse(port, f"--state-dir={tmp_path / 'state'}"))
        lighthouse.listening()
        stack.callback(_await_no_processes, str(tmp_path))
        running = []
        for number, line in enumerate(commands_of_the_readme()):
            words = [ports.sub(lambda match: ours[match[0]], word) for word in line]
            log = stack.enter_context((tmp_path / f"{number}.log").open("w+"))
            command = [sys.executable, "-m", "torch.distributed.run", *words[words.index("torchrun") + 1 :]]
            variables = dict(word.split("=", 1) for word in words[: words.index("torchrun")])
            process = subprocess.Popen(
                [*command, *options.split()],
                cwd=REPOSITORY,
                env={**os.environ, **variables, MARK: str(tmp_path)},
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )
            stack.callback(_terminate, process)
            running.append((process, log.name))
        codes = [process.wait(TRAINING_TIMEOUT_S) for process, _ in running]
        first, second = [Path(name).read_text() for _, name in running]
    assert codes == [0, 0], first + second
    assert "[replica 0] step 3: leave" in first and "stopping its listener" in first
    assert "Peer departure received: replica 0" in second
    assert "[replica 1] done at step 10" in second


def _terminate(process: subprocess.Popen[bytes]) -> None:
    """Terminate torchrun, which stops its trainer."""
    process.terminate()
    process.wait(DEADLINE_S)
