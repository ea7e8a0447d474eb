"""Learns from the lighthouse whether this node is a spare, and reports what its mirrors protect.

A *spare* waits to replace a lost node. A *mirror* is a copy of another node's snapshot in this node's memory.
After this node has been a spare, or the number of nodes has changed, its mirrors may be outdated. They are
then not reported until the workers have completed a step.

From the reported mirrors, the lighthouse sees whether the job's state would survive without a silent node,
which a spare may then replace sooner.
"""

from __future__ import annotations

from procguard.agent.workers.results import RoundState
from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous
from procguard.client.rendezvous.rounds import Round
from procguard.report.console.launch import LaunchConsole
from procguard.snapshots.keeper import SnapshotKeeper


class LighthouseState:
    """Keeps a group and its rendezvous in step. ``GroupLoop`` calls ``exchange`` before each event."""

    def __init__(self, state: RoundState, console: LaunchConsole) -> None:
        self._state = state
        self._console = console
        self._has_current_mirrors = False
        """Whether the mirrors on this node belong to the job's present set of nodes."""

    def before_round(self, round_: Round) -> None:
        """Compare the next round with the last one, which the ``RoundState`` must still hold."""
        if len(round_.nodes) != len(self._state.round.nodes):
            self._has_current_mirrors = False

    def exchange(self, rendezvous: LighthouseRendezvous, snapshots: SnapshotKeeper, step: int | None) -> None:
        """Update both sides. ``step`` is the latest step of running workers, or None."""
        # ``was_spare`` stays set until this node starts workers again, while ``is_spare`` is the current
        # state.
        self._state.was_spare |= rendezvous.is_spare
        if self._state.was_spare and self._console.recorder is not None:
            self._console.recorder.stands_by(is_job_running=rendezvous.is_spare)
        # The script can report any number, but the protocol carries only 63 bits.
        if step is not None and 0 <= step < 1 << 63:
            self._has_current_mirrors = True
        else:
            step = 0
            self._has_current_mirrors &= not self._state.was_spare
        if self._has_current_mirrors:
            rendezvous.record_steps(step, snapshots.mirrored_step, is_saved=snapshots.is_mirror_saved)
        else:
            rendezvous.record_steps(step, None, is_saved=False)
