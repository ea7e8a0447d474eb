"""Keeps NaN weights out of the snapshots, and has the job go back to the newest one.

``Session`` calls ``step_ended``, which samples a few weights. Each snapshot calls ``may_save``, which reads
all of them. Suppose that the newest snapshot is of step 10, and the weights become NaN in step 20:

1. The NaN is *pending*. Nothing is saved for a few steps, in which the script may *repair* the weights, for
   example by loading a checkpoint of its own.
2. If it does not, the job *goes back*: this rank stores the incident in a file, requests a restart and exits,
   as if it had crashed. That needs no collective, so it also works after the last step.
3. The restarted job reads the file. Steps 11 to 20 are *suspect*, so all weights are read after each of them.
   If they stay finite, the fault was transient.
4. If the NaN returns, or the job cannot go back, the NaN is *accepted*. The last finite snapshot is written
   to disk, and training continues with a warning, as under torchrun. From then on, NaN weights are saved too.

If the recovery policy retries a NaN on another node, stage 4 first requests another restart, and
``_GradientTrace`` tells the launcher on which rank the NaN began. ``NanRules`` makes these decisions.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from typing import Any, NamedTuple

import msgspec
import torch

from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.model.step_observer import StepObserver
from procguard.adapters.torch.one_world.nan.gradients import OwnGradients
from procguard.adapters.torch.one_world.nan.rules import FILE, Continue, Incident, NanRules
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


class _GradientTrace:
    """Watches this rank's own gradients, before they are averaged, while the job repeats suspect steps."""

    def __init__(self, gradients: OwnGradients, last_step: int) -> None:
        self._gradients = gradients
        self.last_step = last_step
        self._had_nan = False

    def step_ended(self) -> None:
        self._had_nan = self._gradients.take_non_finite()

    def has_nan(self) -> bool:
        """Return whether the gradients were not finite in the last step, or since its end."""
        return self._had_nan or self._gradients.take_non_finite()

    def close(self) -> None:
        self._gradients.close()


def stored_incident(snapshots: Snapshotter) -> Incident | None:
    """Return the NaN that an earlier attempt has recorded, if any."""
    with suppress(OSError, msgspec.DecodeError):
        content = snapshots.directory.storage.read(FILE, FILE_BYTES_MAX)
        return msgspec.json.decode(content, type=resolved(Incident))
    return None


class NanWatch(StepObserver):
    """Checks one rank's weights, and carries out the decisions of ``NanRules``.

    Create it once the state of ``step`` is loaded, with the fields of rank 0's ``stored_incident``. The
    constructor and each check may exit the process, so that the job goes back.
    """

    def __init__(
        self, snapshots: Snapshotter, rank: int, state: JobState, step: int, stored: Sequence[Any] | None
    ) -> None:
        self._snapshots = snapshots
        self._state = state
        self._topic = f"NaN {snapshots.directory.path.name}"
        self._has_saved_state = step > 0  # without one, the job cannot go back
        self._scan = WeightScan(self._trained_parameters)
        self._checked = _Checked(step, may_save=True)
        earlier = None if stored is None else Incident(*stored)
        # Whether the recovery policy tries another node after a repeated NaN. Only then is its source needed.
        retries = snapshots.launcher is not None and snapshots.launcher.retries_nan
        self.rules = NanRules(step, earlier, starts_with_nan=self._scan.started_with_nan, retries=retries)
        self._rank = rank
        self._trace: _GradientTrace | None = None
        if retries and earlier is not None and step < earlier.step:
            gradients = OwnGradients(state.model.model, self._trained_parameters())
            self._trace = _GradientTrace(gradients, last_step=earlier.step)
        # An earlier attempt has accepted this NaN and saved it. Going back cannot help, so checks are off.
        self._has_resumed_with_nan = self.rules.accepted is not None
        if self._has_resumed_with_nan:
            self._warn()
        elif earlier is not None:
            snapshots.console.withdraw(self._topic)
        if self.rules.is_suspect(step + 1):
            self._go_back_if_optimizer_has_nan(step)

    def _go_back_if_optimizer_has_nan(self, step: int) -> None:
        """Restart from the older snapshot if the loaded optimizer state would spoil the weights again.

        Reading that state at each snapshot instead would triple the cost of the check.
        """
        has_nan = any(map(self._scan.has_nan_state, self._state.optimizers))
        if has_nan and self._snapshots.drop_newest():
            self._snapshots.request_restart(f"{NAN_CAUSE} through the optimizer's state of step {step}")

    def step_ended(self, step: int) -> None:
        """Sample the weights, and check all of them if there is a reason to."""
        self._has_saved_state |= self._snapshots.just_saved is not None
        if self._trace is not None:
            if step > self._trace.last_step:
                self._stop_tracing()
            else:
                self._trace.step_ended()
        if self.rules.accepted is None:
            self._scan.sample(step)
            first_nan = self._scan.sampled_nan()
            if first_nan is not None or self.rules.pending is not None or self.rules.is_suspect(step):
                self.check_weights(step, first_nan)

    def may_save(self, step: int, first_nan: int | None = None, *, is_last: bool = False) -> bool:
        """Call ``check_weights``, and return whether the weights may be saved."""
        self.check_weights(step, first_nan, is_last=is_last)
        return self._checked.may_save

    def check_weights(self, step: int, first_nan: int | None = None, *, is_last: bool = False) -> None:
        """Read all weights, once per step, and act on a NaN. Does not return if the job goes back.

        Args:
            first_nan: the first step whose sample had a NaN. A GPU delivers its samples late.
            is_last: whether training ends here, so that the script can no longer repair a pending NaN.
        """
        is_repair_overdue = is_last and self.rules.pending is not None
        if (step == self._checked.step and not is_repair_overdue) or self._has_resumed_with_nan:
            return
        finding = self._scan.read_all()
        self._checked = _Checked(step, may_save=True)
        if finding.has_nan:
            self._report_gradients()
            self._handle_nan(step, first_nan or self._scan.sampled_nan(), is_last=is_last)
            if self.rules.pending is not None:
                self._checked = _Checked(step, may_save=False)
        elif finding.has_new_infinity:
            # It turns into NaN in the next step unless it is a mask, so only this step is not saved.
            self._checked = _Checked(step, may_save=False)
            self._report_gradients()
        else:
            if self.rules.accepted is not None:  # the script has repaired its weights
                self._snapshots.console.withdraw(self._topic)
            self.rules.found_finite(step)

    def _handle_nan(self, step: int, first_sampled: int | None, *, is_last: bool) -> None:
        """Wait for a repair, go back, or accept the NaN."""
        snapshots = self._snapshots
        has_saved_state = self._has_saved_state or snapshots.just_saved is not None
        effect = self.rules.found_nan(
            first_sampled or step, has_saved_state=has_saved_state, is_sampled=first_sampled is not None
        )
        if effect is None:  # the NaN was accepted earlier
            return
        incident = effect.incident
        if isinstance(effect, Continue):
            self._store(incident)
            self._continue_with_nan()
        elif not self.rules.awaits_repair(incident, step, is_last=is_last):
            self._store(incident)
            # This exits the process, or else returns why there is no restart.
            obstacle = snapshots.request_restart(f"{NAN_CAUSE} at step {incident.step}")
            self.rules.not_restarted(incident, obstacle)
            self._continue_with_nan()

    def _continue_with_nan(self) -> None:
        """Write the last finite snapshot to disk before NaN weights overwrite it, and warn."""
        with pause_progress("checkpoint"):
            self._snapshots.write_newest()
        self._warn()

    def close(self) -> None:
        """Update the warning. The finite checkpoint that it names may have been waiting for other ranks."""
        self._stop_tracing()
        if self.rules.accepted is not None:
            self._snapshots.console.update(self._topic, self._warning())

    def _report_gradients(self) -> None:
        """Tell the launcher whether this rank's own gradients were NaN, and stop tracing.

        Only the first step that spoils the weights is evidence. After it, all gradients are NaN.
        """
        if self._trace is not None and (launcher := self._snapshots.launcher) is not None:
            launcher.announce_repeated_nan(self._rank, has_nan_gradients=self._trace.has_nan())
        self._stop_tracing()

    def _stop_tracing(self) -> None:
        if self._trace is not None:
            self._trace.close()
            self._trace = None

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

    def _store(self, incident: Incident) -> None:
        with suppress(OSError):  # --stalled-restarts then limits the attempts
            self._snapshots.directory.storage.put(FILE, msgspec.json.encode(incident))

    def _trained_parameters(self) -> Iterable[torch.Tensor]:
        state = self._state
        optimizers = [optimizer for optimizer in state.optimizers if hasattr(optimizer, "param_groups")]
        optimized = [parameter for optimizer in optimizers for parameter in parameters_of(optimizer)]
        return (
            parameter for parameter in optimized or state.model.model.parameters() if parameter.requires_grad
        )
