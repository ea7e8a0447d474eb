"""Detects replicas that have diverged, after a heal and at the end of training.

To *heal* is to load a peer's state. If a replica's checksum differs soon afterward, the script probably has
state that a heal does not cover. The replica then fetches the peer's state again, and ``before_load``
compares the two to name the keys. A harmless difference is only logged. A harmful one is healed, and stops
the job if it recurs.

A ``Round`` is one attempt at a step. Its ``plan.divergence`` is set if the replicas' checksums differ. There,
``majority`` names the replicas whose state is the reference, even if they are few, and ``odd`` the others.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.replicas.verification.final_weights import FinalWeights
from procguard.adapters.torch.replicas.verification.state_difference import compare, format_keys
from procguard.client.step.heal_check import HealCheck
from procguard.client.step.machine import Round
from procguard.client.step.train_state import TrainState
from procguard.errors import ReplicasDiverged
from procguard.system.text import join_names
from procguard.wire.divergence import has_diverged

_log = logging.getLogger(__name__)


def _likely_cause(current: Round, outvoted: Sequence[int]) -> str:
    if not (current.quorum and outvoted):
        return "The loop's updates depend on"
    names = join_names([current.quorum.participants[rank].replica_id for rank in outvoted])
    return f"Replica {names} had diverged from the majority. Its hardware is faulty, or the updates depend on"


def _suspect_source(current: Round) -> str:
    """Return a sentence that suspects the source of a heal if most replicas differ from it, or "".

    A corrupt source looks the same as unregistered state on all the replicas that healed from it.
    """
    divergence = current.plan.divergence if current.plan else None
    if divergence is None or len(divergence.odd) <= len(divergence.majority):
        return ""
    return (
        f". Most replicas differ from replica {join_names(divergence.majority)}. If all state is registered, "
        "that replica may be corrupt: check its hardware, and resume from an earlier checkpoint"
    )


class Verifier:
    """The checks of ``TrainingManager.verify_heals``. ``covers`` selects the key paths to compare.

    ``essential`` lists the paths that must not differ, such as the weights. Any other difference is harmless.
    """

    def __init__(
        self,
        manager: Any,
        state: TrainState,
        covers: Callable[[str], bool],
        check: HealCheck,
        model: nn.Module,
        optimizers: Sequence[Any],
        essential: Sequence[str],
    ) -> None:
        self._manager = manager
        self._state = state
        self._covers = covers
        self._check = check
        self._final_weights = FinalWeights(model, optimizers)
        self._essential = essential
        self._verified_at = 0
        self._error = ""
        self.is_state_intact: bool | None = None
        """After ``ReplicasDiverged``, whether this replica has the trusted state. None if that is unknown."""

    def close(self) -> None:
        self._final_weights.close()

    def verify_final_weights(
        self,
        current: Round | None,
        allreduce_max: Callable[[torch.Tensor], torch.Tensor | None],
        on_outvoted: Callable[[], None],
    ) -> None:
        """Compare the replicas' weights, once per step, and raise ``ReplicasDiverged`` if they differ.

        ``current`` is the last round, or None if there is nothing to compare. If this replica differs from
        the majority, ``on_outvoted`` keeps its state from being saved or resumed.
        """
        step = self._state.progress.step
        if self._error:
            on_outvoted()
            raise ReplicasDiverged(self._error)
        if current is None or step == self._verified_at:
            return
        self._verified_at = step
        if (plan := current.plan) is None or plan.replica_world_size == 1:
            return
        found = self._final_weights.compare(
            allreduce_max,
            lambda name: self._covers(f".model.parameters.{name}."),
            step,
            plan.replica_rank,
            plan.replica_world_size,
        )
        if found is None:
            _log.info("The final weights were not compared, because a replica did not reach the end")
        elif found.errors:
            if plan.replica_rank in found.outvoted:
                on_outvoted()
            elif found.outvoted:
                self.is_state_intact = True
            cause = _likely_cause(current, found.outvoted or plan.outvoted)
            raise ReplicasDiverged(
                f"the replicas end with different weights after step {step}: {format_keys(found.errors)}. "
                f"{cause} a counter or metric of each replica's own. Count with "
                "loader.epochs(n) or manager.steps(n), and register other state with "
                "manager.register_state_dict_fn(). List parameters that are meant to differ in may_differ"
            )
        elif found.rounding:
            _log.warning(
                "The replicas' final weights differ by rounding errors: %s", format_keys(found.rounding)
            )

    def before_load(self, current: Round) -> None:
        """Raise if a member has diverged permanently, and review a heal that follows a mismatch."""
        participants = current.quorum.participants if current.quorum else ()
        if diverged := [participant for participant in participants if has_diverged(participant)]:
            self.is_state_intact = all(member.replica_id != self._manager.replica_id() for member in diverged)
            raise ReplicasDiverged(diverged[0].stop_reason)
        divergence = current.plan.divergence if current.plan else None
        is_suspect = divergence is not None and self._manager.replica_id() in divergence.healing
        # ``healed_at`` is None in a routine comparison, whose mismatches are healed without this review.
        healed_at = current.state_sum.healed_at if current.state_sum else None
        if not is_suspect or current.state is None or healed_at is None:
            return
        if not self._needs_peer_state(current.state["user"], healed_at, _suspect_source(current)):
            # "user" holds the registered parts of the fetched state. Without them, the replica keeps its own.
            current.state = current.state | {"user": {}}

    def _needs_peer_state(self, peers: Any, healed_at: int, suspicion: str) -> bool:
        """Log how the states differ. Only a finite, essential difference beyond rounding needs a heal."""
        step = self._state.progress.step
        found = compare(self._state.parts(), peers, self._essential, self._covers, max(1, step - healed_at))
        text = f"Replica {self._manager.replica_id()} differs from its peer after step {step}"
        if found.peer_nonfinite:  # a heal would overwrite finite values with the peer's
            keys = format_keys(found.peer_nonfinite)
            _log.warning("%s, which has NaN or infinite values in %s", text, keys)
        elif found.errors:
            text += f" in {format_keys(found.errors)}"
            cause = found.likely_cause() + suspicion
            if self._check.record_harmful_mismatch():
                self._error = f"Healing again did not help. {text}. Likely cause: {cause}"
                self._manager.request_stop("job", self._error)
            else:
                _log.warning("%s, and heals again. Likely cause: %s", text, cause)
            return True
        if found.rounding:
            _log.warning("%s by rounding errors in %s", text, format_keys(found.rounding))
        if found.nonessential:
            hint = (
                "Update it by loader.enumerate() or manager.current_step(), not by "
                "the loop's own index, or list keys that are meant to differ in may_differ"
            )
            _log.warning("%s in the additional state %s. %s", text, format_keys(found.nonessential), hint)
        if any(found):
            self._check.record_harmless_mismatch()
        return False
