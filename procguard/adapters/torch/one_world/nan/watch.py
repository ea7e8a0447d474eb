"""Keeps NaN weights out of the snapshots, and has the job go back to the newest one.

A rank that finds a NaN saves nothing, and stops after a few steps, as if it had crashed. So the check needs
no collective, and it also works after the last step.

``Session`` calls ``step_ended``, which samples a few weights, and each snapshot calls ``may_save``, which
reads all. While the job repeats the steps of an earlier NaN, it may also *trace* each rank's own gradients,
so that the launcher learns on which rank the NaN begins.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import NamedTuple

import msgspec
import torch

from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.one_world.nan.gradients import OwnGradients
from procguard.adapters.torch.one_world.nan.rules import FILE, GoBack, Incident, NanRules
from procguard.adapters.torch.one_world.nan.scan import WeightScan
from procguard.adapters.torch.state.job import JobState
from procguard.client.progress import pause_progress
from procguard.snapshots.server.messages import NAN_CAUSE
from procguard.system.decoding import resolved

FILE_BYTES_MAX = 100


class _Checked(NamedTuple):
    """The result of the latest reading of all weights."""

    step: int
    may_save: bool


class NanWatch:
    """Checks one rank's weights, and carries out the decisions of ``NanRules``.

    The constructor is a collective call, once the state of ``step`` is loaded.
    """

    def __init__(self, snapshots: Snapshotter, ranks: RankGroup, state: JobState, step: int) -> None:
        self._snapshots = snapshots
        self._state = state
        self._topic = f"NaN {snapshots.directory.path.name}"
        self._has_saved_state = step > 0
        self._scan = WeightScan(self._trained_parameters)
        self._checked = _Checked(step, may_save=True)
        stored = ranks.gather(None if ranks.rank else self._stored())[0]
        earlier = None if stored is None else Incident(*stored)
        # Whether the recovery policy tries another node after a repeated NaN. Only then is its source needed.
        retries = snapshots.launcher is not None and snapshots.launcher.retries_nan
        self.rules = NanRules(step, earlier, starts_with_nan=self._scan.started_with_nan, retries=retries)
        self._rank = ranks.rank
        self._gradients: OwnGradients | None = None
        self._last_traced_step = earlier.step if earlier is not None and retries else 0
        if step < self._last_traced_step:
            self._gradients = OwnGradients(state.model.model, self._trained_parameters())
        self._has_nan_gradients = False
        self._has_resumed_with_nan = self.rules.accepted is not None
        if self._has_resumed_with_nan:
            self._warn()
        elif earlier is not None:
            snapshots.console.withdraw(self._topic)
        # Reading the optimizer's state at each snapshot would triple the cost of the check.
        # A NaN in that state would spoil the weights after every restart, so go back to the older snapshot.
        is_spoiled = self.rules.is_suspect(step + 1) and any(map(self._scan.has_nan_state, state.optimizers))
        if is_spoiled and snapshots.drop_newest():
            snapshots.request_restart(f"{NAN_CAUSE} through the optimizer's state of step {step}")

    def step_ended(self, step: int) -> None:
        self._has_saved_state |= self._snapshots.just_saved is not None
        if step > self._last_traced_step:
            self._stop_tracing()
        if self._gradients is not None:
            self._has_nan_gradients = self._gradients.take_non_finite()
        if self.rules.accepted is None:
            self._scan.sample(step)
            first = self._scan.sampled_nan()
            if first is not None or self.rules.pending is not None or self.rules.is_suspect(step):
                self.may_save(step, first)

    def may_save(self, step: int, first_nan: int | None = None, *, is_last: bool = False) -> bool:
        """Read all weights, and return whether they may be saved. Does not return if the job goes back.

        Returns False while the script may repair a NaN, which it cannot after the last step. Also returns
        False once for a new infinity, which turns into NaN in the next step unless it is a mask.
        """
        is_overdue = is_last and self.rules.pending is not None
        if (step == self._checked.step and not is_overdue) or self._has_resumed_with_nan:
            return self._checked.may_save
        finding = self._scan.read_all()
        # For a NaN, the rules decide below: ``pending`` waits for a repair, and an ``accepted`` NaN is saved.
        self._checked = _Checked(step, may_save=finding.has_nan or not finding.has_new_infinity)
        if finding.has_nan or finding.has_new_infinity:
            self._report_gradients()
        if finding.has_nan:
            first_nan = first_nan or self._scan.sampled_nan()
            self._found_nan(step, first_nan, is_last=is_last)
            self._checked = _Checked(step, may_save=self.rules.pending is None)
        elif not finding.has_new_infinity:
            if self.rules.accepted is not None:  # the script has repaired its weights
                self._snapshots.console.withdraw(self._topic)
            self.rules.found_finite(step)
        return self._checked.may_save

    def close(self) -> None:
        """Call after the final checkpoint. Other ranks may have completed the finite one only since."""
        self._stop_tracing()
        if self.rules.accepted is not None:
            self._snapshots.console.update(self._topic, self._warning())

    def _report_gradients(self) -> None:
        """Tell the launcher whether this rank's own gradients were NaN, and stop tracing.

        Only the first step that spoils the weights is evidence. After it, all gradients are NaN.
        """
        if self._gradients is not None and (launcher := self._snapshots.launcher) is not None:
            is_source = self._has_nan_gradients or self._gradients.take_non_finite()
            launcher.announce_repeated_nan(self._rank, has_nan_gradients=is_source)
        self._stop_tracing()

    def _stop_tracing(self) -> None:
        if self._gradients is not None:
            self._gradients.close()
            self._gradients = None

    def _found_nan(self, step: int, first_sampled: int | None, *, is_last: bool) -> None:
        snapshots = self._snapshots
        has_saved_state = self._has_saved_state or snapshots.just_saved is not None
        effect = self.rules.found_nan(
            first_sampled or step, has_saved_state=has_saved_state, is_sampled=first_sampled is not None
        )
        if effect is None:
            return
        if isinstance(effect, GoBack) and self.rules.awaits_repair(effect.incident, step, is_last=is_last):
            return
        with suppress(OSError):  # --stalled-restarts then limits the attempts
            snapshots.directory.storage.put(FILE, msgspec.json.encode(effect.incident))
        if isinstance(effect, GoBack):
            # ``request_restart`` returns only if there is no restart, with the reason.
            self.rules.not_restarted(
                effect.incident, snapshots.request_restart(f"{NAN_CAUSE} at step {effect.incident.step}")
            )
        with pause_progress("checkpoint"):
            snapshots.write_newest()
        self._warn()

    def _warn(self) -> None:
        assert self.rules.accepted is not None
        self._snapshots.console.show(f"{self.rules.accepted.text} Training continues.")
        self._snapshots.console.update(self._topic, self._warning())

    def _warning(self) -> str:
        accepted = self.rules.accepted
        directory = self._snapshots.directory
        assert accepted is not None
        try:
            steps = [saved_step for saved_step in directory.steps() if saved_step < accepted.incident.step]
        except OSError:
            return accepted.text
        if not steps:
            return f"{accepted.text} No checkpoint has finite weights."
        return f"{accepted.text} The last finite checkpoint is {directory.dir_of(max(steps))}."

    def _stored(self) -> Incident | None:
        with suppress(OSError, msgspec.DecodeError):
            content = self._snapshots.directory.storage.read(FILE, FILE_BYTES_MAX)
            return msgspec.json.decode(content, type=resolved(Incident))
        return None

    def _trained_parameters(self) -> Iterable[torch.Tensor]:
        state = self._state
        optimizers = [optimizer for optimizer in state.optimizers if hasattr(optimizer, "param_groups")]
        optimized = [parameter for optimizer in optimizers for parameter in parameters_of(optimizer)]
        return (
            parameter for parameter in optimized or state.model.model.parameters() if parameter.requires_grad
        )
