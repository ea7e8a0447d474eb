"""Keeps out the launchers of a second job that uses the same address by accident. Does no I/O.

Two users run ``procguard-run --nnodes 2`` with the same master address and port, one with ``a.py`` and one
with ``b.py``:

1. Node 0 of ``a.py`` gets the port and starts this lighthouse. It is the *owner*.
2. Node 1 of ``b.py`` asks to join. Its command differs, but one job may run different commands on its nodes.
   So ``NodeList``, which calls ``may_include`` for each request, rejects it for only ``DOUBT_S``.
3. Node 0 of ``b.py`` finds the port taken, and reports that in a *visit*, a request that does not join. A job
   has only one node 0, so ``b.py`` is another job, and its node 1 stays rejected.
"""

from __future__ import annotations

from collections.abc import Mapping

from procguard.lighthouse.member_list import drop_oldest
from procguard.lighthouse.node_ranks import SILENT_S, Launcher
from procguard.lighthouse.outcome.record import GROUPS_KEPT_MAX
from procguard.wire.node_list_messages import NodeListRequest

DOUBT_S = 10.0
"""How long a launcher with another command than the owner's waits for signs that it is of another job."""


class OtherJobs:
    def __init__(self, owner: str, launchers: Mapping[str, Launcher]) -> None:
        self._owner = owner
        self._launchers = launchers
        """The launchers that have been admitted, by token (the ID of a launcher's process)."""
        self._other_commands: set[str] = set()
        """The commands of other jobs that have tried to use the owner's port."""
        self._doubted_since: dict[str, float] = {}
        """When each launcher with another command than the owner's first asked to join, by token."""

    def record_visit(self, request: NodeListRequest) -> None:
        """Remember the command of a second node 0, which has found its port taken by this lighthouse."""
        owner = self._launchers.get(self._owner)
        if request.rank == 0 and owner and request.command != owner.command:
            self._other_commands.add(request.command)

    def may_include(self, request: NodeListRequest, now: float) -> bool:
        """Return whether the sender may belong to another job, so that it must be rejected for now."""
        has_other_jobs_command = request.command in self._other_commands
        if has_other_jobs_command and request.token in self._doubted_since:
            return True  # even if it was admitted, because its node 0 came later than ``DOUBT_S``
        # This is 0 if the job has a name, such as ``--rdzv-id``, which already tells it from other jobs.
        max_nodes = request.unnamed_nodes
        if not max_nodes or request.token == self._owner or request.token in self._launchers:
            return False
        owner = self._launchers.get(self._owner)
        if owner is None:
            return True  # there is no command to compare with yet
        if request.command == owner.command:
            return False
        with_owner_command = sum(
            launcher.command == owner.command and now - launcher.heard_at < SILENT_S
            for launcher in self._launchers.values()
        )
        is_full_without_sender = with_owner_command >= max_nodes
        if has_other_jobs_command or is_full_without_sender:
            return True
        drop_oldest(self._doubted_since, GROUPS_KEPT_MAX)
        return now - self._doubted_since.setdefault(request.token, now) < DOUBT_S
