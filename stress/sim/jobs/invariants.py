"""The invariants of whole jobs, checked against what the processes do and not the lighthouse's record.

``last-copy``: ProcGuard terminates a replica whose ranks are all alive only if another one holds its state,
apart from the step in progress, and only if a part of the replica was absent for several seconds. A launcher
reports every rollback of more than one step, unless the lighthouse and all launchers that saw the newest step
have exited.

``true-exit``: every launcher exits, with 0 only if training finished and the main process has exited
successfully, and with 143 only after a requested stop. Once the main process's replica has succeeded, the
launchers exit with 0. Once any replica has, no other replica commits a step or replaces the final checkpoint.
If the script does not call ``shutdown()``, every replica counts as the main one. Processes that cannot know
that the job has finished are exempt:

- A launcher may exit with an error if the result never reached it and no process that knows it is left.
- A quorum may train if it formed before the running lighthouse learned the result: the finisher was cut off,
  or the lighthouse restarted after the finisher's launcher had exited.
- A replica that was paused within a step may commit and save that step.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from math import inf
from traceback import format_exception

from procguard.errors import ProcGuardError
from procguard.exit_codes import DONE, STOPPED
from procguard.wire.messages import Cause, StopScope
from stress.sim.jobs.agent import Agent
from stress.sim.jobs.launcher import Launcher, Process
from stress.sim.jobs.rank import Rank
from stress.sim.jobs.stage import Node, Stage

TURN_S = 0.6
"""One iteration of a launcher's loop. Its reports and the answers that it reads may each be this old."""
BRIEF_S = 6.0
"""Part of a replica can be paused or cut off for this long, and reconnect, before any timeout expires."""


@dataclass
class Attempt:
    """The ranks of a replica that were started together.

    Attributes:
        is_terminating: a fault, a signal or an earlier decision is already terminating it.
        absent_s: how long some, but not all, of its processes were paused or cut off.
    """

    ranks: list[Rank] = field(default_factory=list)
    is_terminating: bool = False
    absent_s: float = 0.0

    @property
    def step(self) -> int:
        return min(rank.step for rank in self.ranks)

    @property
    def is_intact(self) -> bool:
        return len(self.ranks) == self.ranks[0].plan.ranks and all(rank.is_alive for rank in self.ranks)

    @property
    def is_main(self) -> bool:
        return any(rank.has_completed and rank.is_main is not False for rank in self.ranks)

    @property
    def has_succeeded(self) -> bool:
        succeeded = [rank.has_completed and _exit_code(rank) == DONE for rank in self.ranks]
        return sum(succeeded) == self.ranks[0].plan.ranks


class JobInvariants:
    """Tracks the ground truth of the current launch, and reports violations of the invariants."""

    def __init__(self, cluster: Stage, launchers: Sequence[Launcher]) -> None:
        self._cluster, self._clock, self._started = cluster, cluster.clock, launchers
        self.line, self._report = cluster.line, cluster.findings.report
        self.commit_count = 0
        self._lighthouse_knew_at: float = inf
        self._success_known_at: float = inf
        self._is_step_forgotten: bool = True
        self._formed_at: dict[int, float] = {}
        self._stale: set[Rank] = set()
        """Ranks that were paused within a step, and committed it after the job had finished."""
        self.begin_launch(must_finish=False)

    def __getattr__(self, name: str) -> Callable[..., None]:
        """Ignore the other events of ``member.Checker``."""
        return lambda *arguments: None

    def begin_launch(self, *, must_finish: bool) -> None:
        self._must_finish = must_finish
        self._attempts: dict[str, Attempt] = {}
        self._step = self._completed_step = self._quorum_id = 0
        self._succeeded_at = self._main_succeeded_at = inf
        self._is_ending = self._has_job_stopped = self._was_stop_requested = False
        self._unreported = ""
        self._warned: set[str] = set()
        self._witnesses: set[Node] = set()
        """The launchers whose replicas committed the newest step."""
        self._informed: dict[Node, float] = {}
        """When each launcher learned that the main process has succeeded."""
        self._finished_at: dict[Node, float] = {}
        self._was_delivered = self._has_forked = False
        self.lighthouse_exits()

    # --- faults

    def terminated_by_fault(self, processes: Sequence[Process]) -> None:
        for each in processes:
            if isinstance(each, Rank):
                self._attempts[each.attempt].is_terminating = True

    def drains(self, rank: Rank, *, whole_job: bool) -> None:
        self._was_stop_requested = True

    def pauses(self, victims: Sequence[Process], length_s: float) -> None:
        for attempt in self._attempts.values():
            paused = [rank in victims for rank in attempt.ranks]
            if any(paused) != all(paused) or any(
                rank.agent is each for rank in attempt.ranks for each in victims
            ):
                attempt.absent_s += length_s

    def disconnects(self, launchers: Sequence[Launcher], length_s: float, *, is_outage: bool) -> None:
        for attempt in self._attempts.values():
            if not is_outage and any(rank.agent.launcher in launchers for rank in attempt.ranks):
                attempt.absent_s += length_s

    # --- which processes can know that the job has finished

    def agent_exits(self, agent: Agent, code: int) -> None:
        if code == DONE and any(rank.has_completed for rank in agent.workers):
            self._finished_at.setdefault(agent.launcher, self._clock.now)
            if self._attempts[agent.workers[0].attempt].is_main:
                self._informed.setdefault(agent.launcher, self._clock.now)

    def launcher_answered(self, launcher: Launcher, epoch: int) -> None:
        """Record that the lighthouse with this epoch has answered a launcher's report."""
        core, now = self._cluster.lighthouse.core, self._clock.now
        delivers = now > self._informed.get(launcher, inf) + TURN_S / 2
        self._was_delivered = self._was_delivered or delivers
        if core is None or core.epoch != epoch:
            return
        if now > self._finished_at.get(launcher, inf) + TURN_S / 2:
            self._lighthouse_knew_at = min(self._lighthouse_knew_at, now)
        if delivers:
            self._success_known_at = min(self._success_known_at, now)
            self._lighthouse_knew_at = min(self._lighthouse_knew_at, now)
        elif now > self._success_known_at + TURN_S and launcher.agents:
            self._informed.setdefault(launcher, now)

    def has_delivered(self, launcher: Launcher) -> bool:
        """Return whether a launcher is done and about to exit. A restart would be a second launch."""
        return launcher in self._informed and not any(agent.is_alive for agent in launcher.agents.values())

    def leave_received(self, token: bytes) -> None:
        ranks = [rank for attempt in self._attempts.values() for rank in attempt.ranks]
        if any(rank.hello.token == token and rank.has_completed for rank in ranks):
            self._lighthouse_knew_at = min(self._lighthouse_knew_at, self._clock.now)

    def lighthouse_exits(self) -> None:
        self._lighthouse_knew_at = self._success_known_at = inf
        self._is_step_forgotten = True

    # --- last-copy

    def rank_starts(self, rank: Rank) -> None:
        self.line(f"{rank.label}: starts as {rank.attempt}")
        self._attempts.setdefault(rank.attempt, Attempt()).ranks.append(rank)

    def raised(self, rank: Rank, error: Exception) -> None:
        self.line(f"{rank.label}: raises {type(error).__name__}: {error}")
        if not isinstance(error, ProcGuardError):
            self.bug(error)
        self.terminates(rank, f"{type(error).__name__}: {error}")

    def terminates(self, rank: Rank, why: str) -> None:
        """Check that ProcGuard may terminate this rank, which destroys the state of its replica."""
        attempt = self._attempts.get(rank.attempt)
        if attempt is None or attempt.is_terminating or not attempt.is_intact:
            return
        attempt.is_terminating = True
        if not any(each.commits for each in attempt.ranks) or self._is_ending or self._has_job_stopped:
            return
        if self._has_forked or any(each.has_stopped for each in attempt.ranks):
            return
        others = [each.step for each in self._attempts.values() if each.is_intact and not each.is_terminating]
        text = f"replica {rank.name} is ended at step {attempt.step} ({why})"
        if max(others, default=0) < max(1, attempt.step - 1):
            self._report("last-copy", f"{text}, but the other replicas are at {others}")
        elif attempt.absent_s < BRIEF_S:
            self._report("last-copy", f"{text}, but it could have rejoined in place")

    def configures(self, rank: Rank, quorum_id: int) -> None:
        self._formed_at.setdefault(quorum_id, self._clock.now)

    def commits(self, rank: Rank, quorum_id: int) -> None:
        self.line(f"{rank.label}: commits step {rank.step}")
        self.commit_count += 1
        is_retry = rank.step == self._completed_step and rank.started_at < self._succeeded_at
        if self._succeeded_at < inf and not is_retry and not self._has_forked:
            formed_at = self._formed_at[quorum_id]
            was_in_step = max(rank.step_began_at, formed_at) < self._succeeded_at
            if was_in_step or formed_at < self._lighthouse_knew_at:
                self._stale.add(rank)
                self._has_forked = self._has_forked or not was_in_step
                return
            self._report("true-exit", f"{rank.label} commits step {rank.step} after the job has finished")
        self._quorum_id = max(self._quorum_id, quorum_id)
        if rank.step < self._step - 1 and quorum_id == self._quorum_id:
            self._unreported = f"the job went back from step {self._step} to step {rank.step - 1}"
            self._step, self._is_ending = rank.step, False
            self.line(self._unreported)
            if self._warned or self._is_rollback_unknowable():
                self._unreported = ""
                self._warned.clear()
            self._witnesses.clear()
        if rank.step > self._step:
            self._step, self._is_step_forgotten = rank.step, not self._cluster.lighthouse.is_serving
            self._witnesses.clear()
        if rank.step == self._step:
            self._witnesses.add(rank.agent.launcher)
        self._cluster.reached(rank.step)

    def _is_rollback_unknowable(self) -> bool:
        return self._is_step_forgotten and not any(each.is_alive for each in self._witnesses)

    def launcher_logged(self, launcher: Launcher, text: str) -> None:
        self.line(f"{launcher.name}: {text}")
        if text.startswith("The job lost"):
            self._warned.add(launcher.name)
            self._unreported = ""

    # --- true-exit

    def loop_ended(self, rank: Rank) -> None:
        self.line(f"{rank.label}: {'completes' if rank.has_completed else 'stops'} at step {rank.step}")
        assert rank.replica is not None
        if rank.has_completed:
            self._completed_step, self._is_ending = max(self._completed_step, rank.step), True
        elif rank.replica._machine.stop.scope is StopScope.JOB:
            self._has_job_stopped = True

    def saves(self, rank: Rank) -> None:
        self.line(f"{rank.label}: saves step {rank.step}")
        saved = None if rank in self._stale or self._has_forked else self._cluster.checkpoint
        if self._succeeded_at < inf and saved is not None and rank.step < saved.step == self._completed_step:
            self._report("true-exit", f"{rank.label} replaces the final checkpoint with step {rank.step}")

    def rank_exits(self, rank: Rank, cause: Cause) -> None:
        self.line(f"{rank.label}: {cause}")
        attempt = self._attempts.get(rank.attempt)
        if attempt is not None and attempt.has_succeeded:
            self._succeeded_at, self._is_ending = min(self._succeeded_at, self._clock.now), True
            if attempt.is_main:
                self._main_succeeded_at = min(self._main_succeeded_at, self._clock.now)
        elif cause.signal:
            self.terminates(rank, str(cause))

    def launcher_exits(self, launcher: Launcher, code: int) -> None:
        self.line(f"{launcher.name}: EXITS with {code}")
        text = f"{launcher.name} exits with {code}"
        if launcher.was_signaled:
            if code != STOPPED and not (code == DONE and self._completed_step):
                self._report("true-exit", f"{text} after SIGTERM")
        elif code == DONE and not self._completed_step:
            self._report("true-exit", f"{text}, but training has only reached step {self._step}")
        elif code == DONE and self._cluster.plan.script.calls_shutdown and self._main_succeeded_at == inf:
            self._report("true-exit", f"{text}, but the main process has not exited successfully")
        elif launcher in self._informed and not self._was_delivered and self._others_depend_on(launcher):
            self._report("true-exit", f"{text} before the lighthouse has learned that the job has finished")
        elif code != DONE and self._main_succeeded_at < inf and self._can_know(launcher):
            self._report("true-exit", f"{text}, but the job has finished")
        elif code != STOPPED and self._has_job_stopped and not self._completed_step:
            self._report("true-exit", f"{text}, but the job was stopped on request")
        elif code == STOPPED and not self._was_stop_requested:
            self._report("true-exit", f"{text}, but no stop was requested")
        elif code != DONE and self._must_finish:
            self._report("true-exit", f"{text} in the second launch, at step {self._step}")
        if self._unreported and sum(each.is_alive for each in self._started) == 1:
            self._report("last-copy", f"{self._unreported}, and no launcher reported it")

    def _can_know(self, launcher: Launcher) -> bool:
        asked_at = self._clock.now - TURN_S
        if launcher in self._informed or self._success_known_at < asked_at:
            return True
        has_witness = any(each.is_alive for each in self._informed)
        return has_witness and self._cluster.lighthouse.is_serving and self._lighthouse_knew_at < asked_at

    def _others_depend_on(self, launcher: Launcher) -> bool:
        cluster = self._cluster
        others = [each for each in self._started if each.is_alive and each is not launcher]
        return bool(others) and (cluster.lighthouse.is_serving or not cluster.plan.is_embedded)

    def launchers_hang(self, launchers: Sequence[Launcher]) -> None:
        self._report("true-exit", f"{', '.join(each.name for each in launchers)} never exit")

    def bug(self, error: Exception) -> None:
        self._report("no-bug", "".join(format_exception(error)))


def _exit_code(rank: Rank) -> int | None:
    return rank.exit_cause.exit_code if rank.exit_cause else None
