"""Owns the shared memory of a node's snapshots, and of the mirrors that it holds for another node.

It is part of the launcher's snapshot server. Each local rank has ``SLOTS_PER_RANK`` buffers, called *slots*.
A slot is *sealed* once it holds a complete snapshot. A *mirror* is a copy of another node's snapshot.

Memory is freed when the script leaves a directory behind. Say that it names its directory after the time:

1. The workers get ``slots_for("run-0900")``, which is then *in use*.
2. They crash. After ``record_restart``, no directory is in use.
3. The new workers name "run-0905", which ``is_new``. ``take_abandoned`` returns "run-0900", now *abandoned*.
4. ``SnapshotWriter`` saves its snapshot, and calls ``release_if_unused``.

``retire`` replaces points 2 and 3 if a running script reports that it has moved on to its next training.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Collection
from typing import NamedTuple

from procguard.containment.parts import MIRRORS
from procguard.snapshots.mirrors.service import MirrorService
from procguard.snapshots.slots import RESUMES_MAX, SLOTS_PER_RANK, NodeSnapshot, Slot, snapshots_in
from procguard.snapshots.storage.locations import Location


class Training(NamedTuple):
    path: Location
    earlier_steps: int
    """The steps of the script's earlier trainings, which the launcher's count includes."""


class SnapshotStore:
    """The slots and mirrors of one node, by checkpoint directory.

    Thread-safe. Each checkpoint directory has its own memory, because a script can train several times.
    """

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._slots: dict[Location, list[Slot]] = {}
        self._mirrors: dict[Location, MirrorService] = {}
        self._earlier_steps: dict[Location, int] = {}
        self._latest: Location | None = None
        self._in_use: set[Location] = set()
        """The directories that the workers have used since their last restart."""
        self._abandoned: set[Location] = set()
        """The directories whose snapshots are being saved and freed, or have been."""

    @property
    def paths(self) -> tuple[Location, ...]:
        """The directories that workers have announced."""
        return tuple(self._slots)

    def is_new(self, path: Location) -> bool:
        """Return whether no worker has named a directory yet. Each request creates its mirror service."""
        return path not in self._mirrors

    def slots_for(self, path: Location, ranks: int) -> list[list[Slot]]:
        """Return the slots of each local rank. A restarted worker gets the same ones as its predecessor."""
        count = ranks * SLOTS_PER_RANK
        with self._lock:
            self._in_use.add(path)
            # A request for no ranks only announces the directory.
            if ranks:
                self._abandoned.discard(path)
            if path not in self._slots:
                self._latest = path
            slots = self._slots.setdefault(path, [])
            while len(slots) < count:
                slots.append(Slot())
        return [slots[first : first + SLOTS_PER_RANK] for first in range(0, count, SLOTS_PER_RANK)]

    def mirror_service(
        self, path: Location, on_node_lost: Callable[[Collection[int]], None]
    ) -> MirrorService:
        """Return the directory's service, and create it on first use."""
        with self._lock:
            if path not in self._mirrors:
                self._mirrors[path] = MirrorService(on_node_lost)
            return self._mirrors[path]

    def snapshots(self, path: Location) -> list[NodeSnapshot]:
        """Return this node's complete snapshots, newest first."""
        return snapshots_in(self._slots.get(path, ()))

    def mirrors(self, path: Location) -> dict[str, NodeSnapshot]:
        """Return the complete mirrors that this node holds, by the name of their snapshot."""
        return {snapshot.name: snapshot for snapshot in snapshots_in(self._mirrors[path].store.slots)}

    def record_earlier_steps(self, path: Location, steps: int) -> None:
        """Record that the launcher counts ``steps`` of earlier trainings before the one in ``path``."""
        self._earlier_steps[path] = steps

    def newest_snapshot(self) -> tuple[int, float] | None:
        """Return the latest training's newest step that all local ranks have sealed, and its Unix time."""
        if (training := self.training) is None:
            return None
        with self._lock:
            slots = self._slots.get(training.path, [])
            by_rank = [
                _sealed_at(slots[at : at + SLOTS_PER_RANK]) for at in range(0, len(slots), SLOTS_PER_RANK)
            ]
        if not by_rank:
            return None
        complete = [step for step in by_rank[0] if all(step in steps for steps in by_rank)]
        step = max(complete, default=None)
        return None if step is None else (training.earlier_steps + step, by_rank[0][step])

    @property
    def training(self) -> Training | None:
        """The training whose directory was added last. It remains after ``close``.

        It does not change while a restarted script passes through its earlier trainings again.
        """
        return (
            None if self._latest is None else Training(self._latest, self._earlier_steps.get(self._latest, 0))
        )

    @property
    def mirrored_step(self) -> int | None:
        """The step of the mirrors that this node holds for the latest training, as the launcher counts."""
        services = tuple(self._mirrors.items())  # in the order in which the directories were added
        if not services:
            return None
        path, service = services[-1]
        step = service.store.step
        return None if step is None else self._earlier_steps.get(path, 0) + step

    @property
    def next_buffer_bytes(self) -> int:
        """The memory that the workers would need for one more snapshot buffer each."""
        with self._lock:
            sizes = [os.fstat(slot.descriptor).st_size for slots in self._slots.values() for slot in slots]
        return sum(max(sizes[at : at + SLOTS_PER_RANK]) for at in range(0, len(sizes), SLOTS_PER_RANK))

    def has_saved(self, *, has_stepped: bool) -> bool:
        """Return whether a restart would resume.

        Workers that have slots and have completed a step are assumed to have saved, even if the slots are
        empty. For example, a job that is short of memory saves only to disk.
        """
        with self._lock:
            return any(has_stepped or snapshots_in(slots) for slots in self._slots.values() if slots)

    def set_trust(self, *, is_trusted: bool) -> bool:
        """Set whether to load a snapshot again from which the last attempt resumed without completing a step.

        Returns whether there is such a snapshot. It may be the cause of the failures, so the recovery policy
        can choose older state. ``agent.group.recovery`` calls this, and must do so while no workers run.
        """
        with self._lock:
            # ``resumes`` counts the loads since the last step. At ``RESUMES_MAX``, a resume prefers older
            # state.
            resumed = [slot for slots in self._slots.values() for slot in slots if slot.resumes]
            for slot in resumed:
                slot.resumes = 1 if is_trusted else RESUMES_MAX
        return bool(resumed)

    def record_restart(self) -> None:
        self._in_use = set()

    def take_abandoned(self) -> dict[Location, int]:
        """Return the directories with snapshots that the restarted workers do not use, with their steps.

        Each directory is returned only once.
        """
        with self._lock:
            unused = self._slots.keys() - self._in_use - self._abandoned
            steps = {path: found[0].step for path in unused if (found := self.snapshots(path))}
            self._abandoned.update(steps)
        return steps

    def retire(self, path: Location) -> bool:
        """Mark a directory as unused. Returns whether it has snapshots that are not being saved yet."""
        with self._lock:
            self._in_use.discard(path)
            if path in self._abandoned or not self.snapshots(path):
                return False
            self._abandoned.add(path)
        return True

    def release_if_unused(self, path: Location) -> None:
        """Free the memory of a directory's snapshots, unless the workers have returned to it."""
        with self._lock:
            if path not in self._in_use:
                for slot in self._slots[path]:
                    slot.release()
                # Expecting no ranks frees the mirrors.
                self._mirrors[path].store.expect(())

    def close(self) -> None:
        """Free everything. No thread may still be reading a slot."""
        with self._lock:
            while self._slots:
                for slot in self._slots.popitem()[1]:
                    slot.close()
            while self._mirrors:
                MIRRORS.call(self._mirrors.popitem()[1].close)


def _sealed_at(slots: list[Slot]) -> dict[int, float]:
    """Return the Unix time of each step in ``slots``."""
    return {
        step: os.fstat(slot.descriptor).st_mtime for slot in slots if (step := slot.sealed_step()) is not None
    }
