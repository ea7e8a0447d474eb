"""Tells ``NodeRanks`` whether giving away a node's rank would lose training state. Does no I/O.

A launcher's silence does not show that, because its workers may still be training. The answers come from two
other records of a job with replicas:

- Its ``Launch`` has the replicas by name (``members``), those of the last quorum (``holders``), and the names
  of the replicas that each node rank runs (``nodes``).
- Each replica that spans several nodes has a rendezvous, a ``Run``. In the run's current ``round``, each
  node's ``offer.replica`` names that replica.

A silent node keeps its rank while ``is_training`` or ``awaits_last_copy`` holds. If a spare has taken the
rank, a returning node gets it back if it ``is_ahead``, or if the spare has not trained yet.
"""

from __future__ import annotations

from collections.abc import Mapping

from procguard.lighthouse.outcome.launches import Launches
from procguard.lighthouse.rendezvous.run import Run


class NodeTraining:
    def __init__(self, launches: Launches, runs: Mapping[str, Run]) -> None:
        self._launches = launches
        self._runs = runs

    def is_training(self, job_id: str, rank: int) -> bool:
        """Return whether a node's replicas are alive, which they can be while their launcher is stopped."""
        launch = self._launches.latest.get(job_id)
        if launch is None or rank not in launch.nodes:
            return False
        return any(
            name in launch.members and launch.members[name].live for name in launch.nodes[rank].running
        )

    def is_ahead(self, job_id: str, step: int) -> bool:
        """Return whether the job has gone back to a state that is still older than a node's ``step``."""
        launch = self._launches.latest.get(job_id)
        # In a script's second training loop, such as fine-tuning, ``step`` may still be that of the first.
        if launch is None or launch.previous_phase:
            return False
        record = launch.current_record()
        # Replicas report a commit at different times, so a lead of one step proves nothing.
        return not record.is_final and step > record.step + 1

    def has_trained(self, job_id: str, host: str) -> bool:
        """Return whether a worker on ``host`` was in the last quorum."""
        launch = self._launches.latest.get(job_id)
        slots = (
            [slot for holder in launch.holders.values() for slot in holder.slots.values()] if launch else []
        )
        return any(slot.process.host == host for slot in slots)

    def awaits_last_copy(self, job_id: str) -> bool:
        """Return whether a rendezvous waits for a silent node, because its replica has the only state.

        A spare could not train before that wait ends, and would make the node stop its workers if it returns.
        """
        launch = self._launches.latest.get(job_id)
        rounds = [run.round for run in self._runs.values() if run.round and not run.cancel_reason]
        replicas = {node.offer.replica for latest in rounds for node in latest.nodes}
        if launch is None:
            return False
        for replica in replicas:
            if replica is None or replica.job_id != job_id:
                continue
            member = launch.members.get(replica.group)
            has_all_ranks = member and member.live and member.complete
            if member and not has_all_ranks and launch.may_lose_state_without(member):
                return True
        return False
