"""Detects replicas that have diverged, after healing (loading a peer's state) and at the end of training."""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from datetime import timedelta
from functools import partial
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.loop.state import loop_of
from procguard.adapters.torch.verification.final_weights import FinalWeights
from procguard.adapters.torch.verification.state_difference import compare, format_keys
from procguard.client.manager import Manager
from procguard.client.step.heal_check import HealCheck
from procguard.client.step.machine import Round
from procguard.errors import ReplicasDiverged

DIVERGENCE_PREFIX = "Healing again did not help. "

_log = logging.getLogger(__name__)


class VerifyingManager(Manager):
    """The base class of ``TrainingManager``. It implements the divergence checks."""

    has_peers = True
    """False if the job has one replica and no lighthouse."""
    _final_weights: FinalWeights | None = None
    _must_match: Sequence[str] = ()
    _verified_at = 0
    """The committed step at which the final weights were last checked."""
    _divergence_error = ""
    """Set if this replica still differs from its peer after healing a second time."""

    def verify_heals(
        self,
        model: nn.Module,
        optimizers: Sequence[Any],
        essential: Sequence[str],
        epoch: Callable[[], int] | None,
    ) -> None:
        """Enable the divergence checks after each heal or resume, and at the end of training.

        If the script keeps state that healing does not transfer, a healed replica can diverge from its peer
        in the following steps. The first time this happens, the replica heals again. The second time, all
        replicas raise ``ReplicasDiverged``.

        Args:
            essential: dotted paths of the state that must not differ. Other differences only log a warning.
            epoch: returns the number of completed epochs.
        """
        if not self.has_peers:
            return
        self._stop_verifying()
        self._final_weights, self._must_match = FinalWeights(model, optimizers), essential
        self._heal_check = HealCheck(epoch)
        if self._committed_step():
            self._heal_check.state_loaded()

    def gather_between_steps(self, values: Sequence[float]) -> list[list[float]] | None:
        """All-gather ``values`` across the replicas that took part in the last step.

        Each rank exchanges values with the same rank of the other replicas. Returns one row per replica,
        ordered by replica rank. Returns None before the first step, after a step that did not commit, or if a
        peer fails.
        """
        current = self._round
        if current is None or current.formed.exception() is not None or current.plan is None:
            return None
        rows = torch.zeros(current.plan.replica_world_size, len(values), dtype=torch.float64, device="cpu")
        rows[current.plan.replica_rank] = rows.new_tensor(values)
        reduced = self._all_reduce("sum", None, rows)
        return None if reduced is None else reduced.tolist()

    def verify_final_weights(self, timeout: timedelta | None = None) -> None:
        """Check that all replicas have the same trained parameters. Runs at most once per step.

        This runs automatically after a loop over ``loader.epochs()`` or ``manager.steps()``, and in
        ``manager.shutdown()``.

        Raises:
            ReplicasDiverged: the parameters differ by more than rounding errors. Raised on all replicas.
        """
        final, step = self._final_weights, self._committed_step()
        if self._divergence_error:
            raise ReplicasDiverged(self._divergence_error)
        if (
            final is None
            or step == self._verified_at
            or self.should_stop()
            or not loop_of(self).position.commits
        ):
            return
        self._verified_at, current = step, self._round
        if current is None or (current.plan is not None and current.plan.replica_world_size == 1):
            return
        maximize = partial(self._all_reduce, "max", timeout)
        found = final.compare(
            maximize, lambda name: self._state_check.covers(f".model.parameters.{name}."), step
        )
        if found is None:
            _log.info(
                "The final weights were not compared, because a replica did not reach the end with this one"
            )
        elif found[0]:
            raise ReplicasDiverged(
                f"the replicas end with different weights after step {step}: {format_keys(found[0])}. "
                "The loop's updates depend on a counter or metric of each replica's own. Count with "
                "loader.epochs(n) or manager.steps(n), and register other state with "
                "manager.register_state_dict_fn(). List parameters that are meant to differ in may_differ"
            )
        elif found[1]:
            _log.warning("The replicas' final weights differ by rounding errors: %s", format_keys(found[1]))

    def _stop_verifying(self) -> None:
        if self._final_weights is not None:
            self._final_weights.close()
            self._final_weights = None

    def _all_reduce(self, op: str, timeout: timedelta | None, values: torch.Tensor) -> torch.Tensor | None:
        if self._pg.device_type != "cpu":
            values = values.to(loop_of(self).device)
        return values.cpu() if self.reduce_between_steps(values, op, timeout) else None

    def _load(self, current: Round) -> None:
        for each in current.quorum.participants if current.quorum else ():
            if each.stop_reason.startswith(DIVERGENCE_PREFIX):
                raise ReplicasDiverged(each.stop_reason)
        divergence = current.plan.divergence if current.plan else None
        is_suspect = divergence is not None and self.replica_id() in divergence.healing
        if (
            current.state is not None
            and is_suspect
            and current.state_sum
            and current.state_sum.healed_at is not None
        ):
            self._compare_with_peer(current, current.state_sum.healed_at)
        super()._load(current)

    def _compare_with_peer(self, current: Round, healed_at: int) -> None:
        """Log how the local state differs from a peer's state, and decide whether to load the peer's state.

        The peer's state is loaded only if the entries named in ``essential`` differ by more than rounding
        errors. It is never loaded if the peer has NaN or infinite values in these entries.
        """
        check, step = self._heal_check, self._committed_step()
        assert check is not None
        own, peers = self._state.parts(), current.state["user"]
        found = compare(own, peers, self._must_match, self._state_check.covers, max(1, step - healed_at))
        text = f"Replica {self.replica_id()} differs from its peer after step {step}"
        if found.peer_nonfinite:
            _log.warning(
                "%s, which has NaN or infinite values in %s", text, format_keys(found.peer_nonfinite)
            )
        elif found.errors:
            text += f" in {format_keys(found.errors)}"
            if check.record_harmful_mismatch():
                self._divergence_error = f"{DIVERGENCE_PREFIX}{text}. Likely cause: {found.likely_cause()}"
                self.request_stop("job", self._divergence_error)
            else:
                _log.warning("%s, and heals again. Likely cause: %s", text, found.likely_cause())
            return
        if found.rounding:
            _log.warning("%s by rounding errors in %s", text, format_keys(found.rounding))
        if found.nonessential:
            hint = (
                "Update it by loader.enumerate() or manager.current_step(), not by "
                "the loop's own index, or list keys that are meant to differ in may_differ"
            )
            _log.warning("%s in the additional state %s. %s", text, format_keys(found.nonessential), hint)
        if any(found):
            check.record_harmless_mismatch()
        current.state = current.state | {"user": {}}
