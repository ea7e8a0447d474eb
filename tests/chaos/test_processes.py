"""A job of real trainer processes recovers from faults, also during CPU overload and core dumps.

The lighthouse is the server that forms quorums and notifies the surviving trainers of a failure.
``tests/test_process_faults.py`` tests single faults on an idle machine.
"""

from __future__ import annotations

import os
import random
import resource
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import pytest

from procguard.system.kernel_calls import sched_getaffinity
from procguard.wire.snapshot_messages import MemberState
from tests.harness.seeds import SEED
from tests.trainer_job import Trainer, TrainerJob

pytestmark = pytest.mark.slow

BUSY_PER_CORE = 4
"""Busy processes per core."""
LOADED_STEPS = 10
DUMPED_BYTES = 64 << 20
CORE_BYTES = 1 << 30
REPLICAS = ("0", "1", "2")
RANDOM_FAULTS = 25


@contextmanager
def busy_processes() -> Iterator[None]:
    """Run ``BUSY_PER_CORE`` busy processes per core."""
    with ExitStack() as stack:
        for _ in range(BUSY_PER_CORE * len(sched_getaffinity())):
            busy = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(busy.kill)
        yield


def committed(trainer: Trainer) -> int:
    return len(trainer.events_of("step", committed=True))


@pytest.mark.alone
@pytest.mark.release  # the CPU load would slow down tests that run in parallel
def test_cpu_overload_causes_no_false_failures_and_a_killed_trainer_is_still_detected(tmp_path: Path) -> None:
    """No trainer is evicted under load, even when the lighthouse restarts."""
    with TrainerJob(tmp_path) as job:
        *survivors, victim = trio = job.ensure_training(*REPLICAS)
        before = [(trainer.incarnation, len(trainer.events_of("step", committed=False))) for trainer in trio]
        steps = [committed(trainer) for trainer in trio]
        with busy_processes():
            job.until(
                lambda: all(committed(t) > n + LOADED_STEPS for t, n in zip(trio, steps, strict=True)),
                "all have trained under load",
            )
            assert [(t.incarnation, len(t.events_of("step", committed=False))) for t in trio] == before
            job.kill_lighthouse()
            job.start_lighthouse()
            job.await_registered(*trio)
            job.await_training(*trio)
            assert [trainer.incarnation for trainer in trio] == [incarnation for incarnation, _ in before]
            victim.inject_signal(signal.SIGKILL)
            assert job.await_notifications(victim, survivors) == {"killed by SIGKILL"}
            job.await_training(*survivors)
        job.check()


@pytest.mark.skipif(
    0 <= resource.getrlimit(resource.RLIMIT_CORE)[1] < CORE_BYTES,
    reason="the core file size limit is too low (ulimit -H -c)",
)
def test_a_surviving_trainer_is_notified_and_keeps_training_when_its_peer_dumps_core(tmp_path: Path) -> None:
    dump = tmp_path / "dump"
    dump.mkdir()
    with TrainerJob(tmp_path) as job:
        survivor, victim = job.ensure_training("0", "1")
        victim.fail_with(
            f"os.chdir({str(dump)!r})\n"
            f"ballast = b'x' * {DUMPED_BYTES}\n"
            "resource.setrlimit(resource.RLIMIT_CORE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))\n"
            "os.abort()"
        )
        assert job.await_notifications(victim, [survivor]) == {"killed by SIGABRT, core dumped"}
        job.await_training(survivor)
        assert victim.exit_code() == -signal.SIGABRT
        job.check()


# --- Longer tests (release check) ---


def kill(victim: Trainer) -> None:
    """Kill and reap the victim. Survivors may be notified before this process sees the exit."""
    victim.inject_signal(signal.SIGKILL)
    victim.exit_code()


class RandomFaults:
    """A seeded sequence of faults. The job must recover completely after each."""

    def __init__(self, job: TrainerJob, rng: random.Random) -> None:
        self.job = job
        self.rng = rng
        self.faults = (
            self.kill_a_trainer,
            self.kill_a_listener,
            self.kill_both,
            self.stop_a_trainer,
            self.kill_the_lighthouse,
            self.kill_all_but_one,
            self.kill_a_trainer_during_a_lighthouse_outage,
        )

    def inject(self) -> str:
        """Inject one random fault, check the recovery, and return the fault's name."""
        fault = self.rng.choice(self.faults)
        fault(self.job.ensure_training(*REPLICAS))
        self.job.ensure_training(*REPLICAS)
        self.job.check()
        return fault.__name__

    def kill_a_trainer(self, trio: list[Trainer]) -> None:
        victim = self.rng.choice(trio)
        kill(victim)
        survivors = [trainer for trainer in trio if trainer is not victim]
        assert self.job.await_notifications(victim, survivors) == {"killed by SIGKILL"}

    def kill_a_listener(self, trio: list[Trainer]) -> None:
        victim = self.rng.choice(trio)
        (listener,) = victim.last["listeners"]
        os.kill(listener, signal.SIGKILL)
        self.job.until(lambda: victim.last["listeners"] not in ([], [listener]), "a new listener is running")

    def kill_both(self, trio: list[Trainer]) -> None:
        victim = self.rng.choice(trio)
        (listener,) = victim.last["listeners"]
        os.kill(listener, signal.SIGKILL)
        kill(victim)
        self.job.await_notifications(victim, [trainer for trainer in trio if trainer is not victim])

    def stop_a_trainer(self, trio: list[Trainer]) -> None:
        victim = self.rng.choice(trio)
        victim.inject_signal(signal.SIGSTOP)
        survivors = [trainer for trainer in trio if trainer is not victim]
        assert self.job.await_notifications(victim, survivors) == {"process stopped (SIGSTOP)"}
        os.killpg(victim.pid, signal.SIGCONT)

    def kill_the_lighthouse(self, trio: list[Trainer]) -> None:
        self.job.kill_lighthouse()
        self.job.start_lighthouse(empty=self.rng.random() < 0.3)
        self.job.await_training(*trio)

    def kill_all_but_one(self, trio: list[Trainer]) -> None:
        survivor, *victims = self.rng.sample(trio, len(trio))
        for victim in victims:
            kill(victim)
        for victim in victims:
            self.job.await_notifications(victim, [survivor])

    def kill_a_trainer_during_a_lighthouse_outage(self, trio: list[Trainer]) -> None:
        victim = self.rng.choice(trio)
        self.job.kill_lighthouse()
        kill(victim)
        self.job.start_lighthouse()
        self.job.await_notifications(victim, [trainer for trainer in trio if trainer is not victim])


@pytest.mark.alone
@pytest.mark.release
@pytest.mark.parametrize("overloaded", [False, True], ids=["idle", "overloaded"])
def test_the_job_recovers_from_a_random_sequence_of_faults(tmp_path: Path, overloaded: bool) -> None:
    """Trainers and the lighthouse are killed or suspended at random, and all replicas end up alive."""
    injected: list[str] = []
    with ExitStack() as stack:
        if overloaded:
            stack.enter_context(busy_processes())
        job = stack.enter_context(TrainerJob(tmp_path))
        injector = RandomFaults(job, random.Random(SEED))
        try:
            for _ in range(RANDOM_FAULTS):
                injected.append(injector.inject())
        except BaseException:
            print(f"after {injected}")
            raise
        assert {member.state for member in job.members().values()} == {MemberState.ALIVE}
