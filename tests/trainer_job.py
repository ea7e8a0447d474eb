"""A job of a lighthouse and of trainers (``tests.trainer``) that run code which the test sends them.

Tests inject faults with ``inject_signal`` and ``fail_with``. ``check`` asserts that no other trainer was
reported as failed.
"""

from __future__ import annotations

import json
import os
import signal
import sys
from collections import defaultdict
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import psutil

from procguard.wire.snapshot_messages import MemberState, MemberView, Snapshot, SnapshotRequest
from tests.harness.job import Job
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S
from tests.lighthouse.running import Lighthouse

JOB_TAG = "PROCGUARD_TEST_JOB"
"""An environment variable that tags every trainer and its descendants."""
STEPS_TO_CONFIRM = 2

Event = dict[str, Any]


class Trainer:
    """A trainer process and the events that it printed."""

    def __init__(self, job: TrainerJob, replica_id: str, environ: dict[str, str]) -> None:
        self.replica_id = replica_id
        self.rank = int(environ.get("RANK", "0"))
        self.faulted_incarnations: list[str] = []
        """The incarnations that the test terminated on purpose."""
        self.job_id = environ.get("PROCGUARD_JOB_ID", "default")
        self.is_threaded = environ.get("PROCGUARD_PROACTIVE_RECOVERY") == "0"
        self._job = job
        command = *job.command_prefixes.get(replica_id, ()), sys.executable, "-m", "tests.trainer"
        variables = {"PROCGUARD_LIGHTHOUSE": job.address, "OWN_JOB": "1", "REPLICA_ID": replica_id, **environ}
        self.process = job.spawn(*command, cwd=REPOSITORY, **variables)
        self.pid, self.events_of = self.process.pid, self.process.events_of

    @property
    def events(self) -> list[Event]:
        return self.process.events

    @property
    def is_running(self) -> bool:
        return self.process.poll() is None

    @property
    def log(self) -> str:
        """The trainer's stderr so far."""
        return self.process.stderr.text

    @property
    def last(self) -> Event:
        """The most recent step event."""
        return self.events_of("step")[-1]

    @property
    def incarnation(self) -> str:
        return str(self.last["incarnation"])

    @property
    def is_watched(self) -> bool:
        """Whether a listener process sends the heartbeats, or the trainer is configured to have none."""
        return self.is_threaded or not self.last["has_heartbeat_thread"]

    def run_code(self, code: str) -> None:
        """Run the Python code ``code`` in the trainer's main thread, in the middle of its next step."""
        self.process.stdin.write(json.dumps(code).encode() + b"\n")

    def hang(self, code: str = "hang()") -> None:
        """Make the trainer hang mid-step, blocking its peers in their collective. Return once it hangs."""
        before = len(self.events_of("hanging"))
        self.run_code(code)
        self._job.until(lambda: len(self.events_of("hanging")) > before, f"{self.replica_id} hangs")

    def inject_signal(self, number: signal.Signals) -> None:
        """Send a signal that ends the current incarnation."""
        self.faulted_incarnations.append(self.incarnation)
        self.process.send_signal(number)
        if number == signal.SIGKILL:
            self.exit_code()  # wait, so that ``is_running`` is false afterward

    def fail_with(self, code: str) -> None:
        """Run Python code in the trainer that ends the current incarnation."""
        self.faulted_incarnations.append(self.incarnation)
        self.run_code(code)

    def exit_code(self) -> int:
        return self.process.wait(DEADLINE_S)


class TrainerJob(Job):
    """A lighthouse on its own port, and all trainers that were started on it.

    Use it as a context manager. Exiting fails the test if any of the job's processes remains.
    """

    def __init__(self, directory: Path, *flags: str) -> None:
        self.trainers: list[Trainer] = []
        self.port = reserve_ports()
        self.address = f"127.0.0.1:{self.port}"
        super().__init__(directory, **{JOB_TAG: directory})
        self.command_prefixes: dict[str, Sequence[str]] = {}
        """A command prefix by replica ID, for replicas that run elsewhere, such as in a network namespace."""
        self._flags = flags
        self._state_dirs = 0
        self.start_lighthouse(empty=True)

    # --- Actions ---

    def start_lighthouse(self, *, empty: bool = False) -> None:
        """Start the lighthouse on the job's port, with the previous state directory or an empty one."""
        self._state_dirs += empty
        state_dir = self.directory / f"state-{self._state_dirs}"
        self.lighthouse = Lighthouse(f"--port={self.port}", f"--state-dir={state_dir}", *self._flags)
        self.lighthouse.listening()
        self.has_lighthouse = True

    def kill_lighthouse(self) -> None:
        self.has_lighthouse = False
        self.lighthouse.close()

    def start(self, replica_id: str, **environ: str) -> Trainer:
        self.trainers.append(Trainer(self, replica_id, environ))
        return self.trainers[-1]

    def ensure_training(self, *replica_ids: str, **environ: str) -> list[Trainer]:
        """Start any missing replicas, and wait until all train together and are monitored."""
        job_id = environ.get("PROCGUARD_JOB_ID", "default")
        running = {t.replica_id: t for t in self.trainers if t.is_running and t.job_id == job_id}
        trainers = [
            running.get(replica_id) or self.start(replica_id, **environ) for replica_id in replica_ids
        ]
        self.await_training(*trainers)
        self.until(lambda: all(trainer.is_watched for trainer in trainers), "all trainers have a listener")
        return trainers

    def kill_all_except(self, *replica_ids: str) -> None:
        """Kill the trainers of all other replicas."""
        for trainer in self.trainers:
            if trainer.is_running and trainer.replica_id not in replica_ids:
                trainer.faulted_incarnations += {
                    str(event["incarnation"]) for event in trainer.events_of("step")[-1:]
                }
                trainer.process.kill()
                trainer.exit_code()

    # --- Waiting ---

    def await_training(self, *trainers: Trainer) -> None:
        """Wait until these trainers commit several new steps together, in a quorum of only them."""
        seen = {trainer: len(trainer.events) for trainer in trainers}

        def good_steps(trainer: Trainer) -> set[tuple[int, int]]:
            steps = [e for e in trainer.events[seen[trainer] :] if e["event"] == "step" and e["committed"]]
            return {(e["step"], e["quorum"]) for e in steps if e["size"] == len(trainers)}

        def common() -> set[tuple[int, int]]:
            return set.intersection(*map(good_steps, trainers))

        names = ", ".join(trainer.replica_id for trainer in trainers)
        self.until(lambda: len(common()) >= STEPS_TO_CONFIRM, f"{names} train together")

    def await_registered(self, *trainers: Trainer) -> None:
        """Wait until the lighthouse lists each trainer as alive, with the incarnation of its last step.

        After a lighthouse restart, trainers may continue for a while before they register again.
        """
        wanted = {(trainer.replica_id, trainer.incarnation) for trainer in trainers}

        def known() -> set[tuple[str, str]]:
            members = self.members().items()
            return {(name, str(m.incarnation)) for name, m in members if m.state is MemberState.ALIVE}

        self.until(lambda: wanted <= known(), "the lighthouse lists all trainers as alive")

    def await_notifications(self, victim: Trainer, by: Sequence[Trainer]) -> set[str]:
        """Wait until all trainers in ``by`` are notified about the victim, and return the reported causes."""
        (*_, incarnation) = victim.faulted_incarnations

        def notices(trainer: Trainer) -> list[Event]:
            return trainer.events_of("notified", replica_id=victim.replica_id, incarnation=incarnation)

        self.until(lambda: all(map(notices, by)), f"all are notified about {victim.replica_id}")
        return {event["cause"] for trainer in by for event in notices(trainer)}

    def snapshot(self, job_id: str = "default") -> Snapshot:
        """Return the lighthouse's snapshot of a job."""
        snapshot = self.lighthouse.answer(SnapshotRequest(job_id))
        assert isinstance(snapshot, Snapshot)
        return snapshot

    def members(self, job_id: str = "default") -> dict[str, MemberView]:
        """Return the lighthouse's view of each member, by replica ID."""
        return {member.replica_id: member for job in self.snapshot(job_id).jobs for member in job.members}

    def is_watched(self, trainer: Trainer) -> bool:
        """Return whether a child process, and not the trainer, is connected to the notification port."""

        def is_subscribed(process: psutil.Process) -> bool:
            connections = process.net_connections("tcp")
            return any(end.raddr and end.raddr.port == self.port + 1 for end in connections)

        process = psutil.Process(trainer.pid)
        return not is_subscribed(process) and any(map(is_subscribed, process.children()))

    # --- Invariants ---

    def check(self) -> None:
        """Assert the job's invariants.

        No failure notification is false or duplicated. The trainers have equal weights. No stray or zombie
        process exists.
        """
        self._check_notices()
        self._check_weights()
        running = [trainer for trainer in self.trainers if trainer.is_running]
        wanted = {trainer.pid for trainer in running}

        def listeners() -> set[int]:
            return {pid for trainer in running for pid in trainer.last["listeners"]}

        self.until(lambda: self.tagged_pids() == wanted | listeners(), "no stray process is left")
        self.until(lambda: not any(map(zombies_of, wanted)), "no trainer has a zombie")

    def _check_notices(self) -> None:
        faulted = {
            (trainer.replica_id, incarnation)
            for trainer in self.trainers
            for incarnation in trainer.faulted_incarnations
        }
        for trainer in self.trainers:
            notified = [
                (event["replica_id"], event["incarnation"]) for event in trainer.events_of("notified")
            ]
            assert len(notified) == len(set(notified)), f"{trainer.replica_id} was notified twice: {notified}"
            assert set(notified) <= faulted, (
                f"{trainer.replica_id} got false notifications: {set(notified) - faulted}"
            )

    def _check_weights(self) -> None:
        weights = defaultdict(set)
        for trainer in self.trainers:
            for event in trainer.events_of("step", committed=True):
                weights[event["step"], event["quorum"], trainer.rank].add(event["weights"])
        unequal = {step: digests for step, digests in weights.items() if len(digests) > 1}
        assert not unequal, f"weights differ after {unequal}"

    def tagged_pids(self) -> set[int]:
        """Return the PIDs of the running trainers and their descendants."""
        return {process.pid for process in psutil.process_iter() if self._belongs_to_job(process)}

    def _belongs_to_job(self, process: psutil.Process) -> bool:
        try:
            return process.environ().get(JOB_TAG) == str(self.directory)
        except psutil.Error:  # exited, a zombie, or owned by another user
            return False

    def logs(self) -> str:
        """Return the recent output and the member states, for an assertion message."""
        known = [
            f"{m.replica_id}: {m.state.name} {m.incarnation} step {m.step} in "
            f"{'/'.join([rank.phase.name for rank in m.ranks])}{', waiting for a quorum' * m.waiting}"
            for m in (self.members("").values() if self.has_lighthouse else ())
        ]
        return "\n".join([self.lighthouse.tail(), *known, super().logs()])

    # --- Teardown ---

    def close(self) -> None:
        """Stop all processes. The lighthouse stops last, because listeners wait to send it exit reports."""
        try:
            self.kill()
            self.until(lambda: not self.tagged_pids(), "all listeners have exited")
        finally:
            for pid in self.tagged_pids():
                os.kill(pid, signal.SIGKILL)
            super().close()
            self.lighthouse.close()


def zombies_of(pid: int) -> list[int]:
    """Return the PIDs of the children that have exited but were not reaped."""
    try:
        children = psutil.Process(pid).children()
        return [child.pid for child in children if child.status() == psutil.STATUS_ZOMBIE]
    except psutil.NoSuchProcess:
        return []
