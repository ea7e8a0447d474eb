"""Checkpoints the user state that is registered with the Manager, such as schedulers and data loaders.

A checkpoint stores these *parts* by name under ``state``, and the counters under ``progress``.

To save, ``Snapshotter`` calls ``read``, which reads the *live* state. A resume calls ``read_saved`` and
``load``, then ``load_registered`` for each part that the script registers later, ``training_begins`` and
``first_step_ended``. ``reader.skeleton`` is the saved state without its tensors' data. After training,
``TrainingManager`` calls ``loop_ended`` and ``report_replaced_weights``.

The running job counts its data position in *shares*, the samples of one replica in one step, which the
Manager calls ``batches``. A checkpoint counts samples, because the size of a share may change: 100 shares of
32 are saved as 3,200 samples, and resume as 50 shares of 64. With a fixed global batch, each step has
``fixed.shares`` shares, however many replicas are alive.
"""

from __future__ import annotations

import logging
from collections.abc import Collection
from functools import partial
from typing import Any

from torch.nn.parameter import is_lazy

from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resume import Resumed
from procguard.adapters.torch.checkpointing.settings import DATA_SEED, ScriptSettings
from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.model_attributes import ATTRIBUTES_PART
from procguard.adapters.torch.replicas.manager.resumed_state import first_bytes
from procguard.adapters.torch.state.description import ModelDescription
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.rng import restore_generators
from procguard.arrays.dtensors import local
from procguard.client.healing.state_tree import by_path, matches_any_key, transform
from procguard.client.step.train_state import DEFAULT_PART, StateFns, TrainState
from procguard.system.logs import once_per_console

CHECKPOINT_NAMES = {DEFAULT_PART: "user", "schedule 1": "scheduler", "stream 1": "loader"}
"""Registration keys that the checkpoint format stores under a different name."""
DISCOVERED_PART = "discovered"
"""Holds the LR schedulers and grad scalers that ProcGuard found automatically."""
OPTIONAL_PARTS = (DISCOVERED_PART, ATTRIBUTES_PART)
"""These are not saved if they are empty."""

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class ManagerState:
    """Saves and loads the registered parts and the training progress.

    Args:
        model: saves and loads the model and optimizer state.
        sampler: None if the script loads its own data.
        overrides: changes how individual parts are saved, by registration key. Map a key to None if ``model``
            already saves that part. Map a key to ``(name, functions)`` to use a different name and different
            save and load functions.
    """

    _state: TrainState

    def __init__(
        self,
        model: ModelState,
        sampler: BatchSchedule | None,
        overrides: dict[str, tuple[str, StateFns] | None],
    ) -> None:
        self.model = model
        self._description = ModelDescription(model.model)
        self._sampler = sampler
        self._overrides = overrides
        self._resumed: Resumed | None = None
        """The loaded checkpoint. Kept through the first step, because the script may register more parts."""
        self._unregistered_parts: set[str] = set()
        self._final_step = -1
        """The step at which the training loop ended."""
        self._final_weights: list[bytes] = []
        """Samples of the weights at ``_final_step``."""

    def attach(self, state: TrainState, replica: str, may_differ: Collection[str]) -> None:
        """Bind to the Manager's state. Another replica's checkpoint does not overwrite ``may_differ``."""
        self._state = state
        self._replica = replica
        self._may_differ = may_differ

    def add_settings(self, settings: ScriptSettings) -> None:
        settings.add_training(self.model.model, self.model.optimizer)
        if self._sampler is not None:
            settings.add("data", partial(_data_settings, self._sampler))

    def read(self) -> dict[str, Any]:
        """Return the state to checkpoint, without copying tensors."""
        parts = {name: functions.save() for name, functions in self._parts().items()}
        parts = {name: part for name, part in parts.items() if name not in OPTIONAL_PARTS or part}
        progress = self._state.save_progress() | {"samples": self._samples_consumed()}
        if self._sampler is not None and (length := self._sampler.samples_per_epoch):
            progress["samples_per_epoch"] = length
        if self._sampler is not None and loop_of(self._sampler.manager).position.is_in_epoch:
            # A resume then runs the top of this epoch a second time, and must undo its effects.
            progress["in_epoch"] = 1
        return {"progress": progress, "state": parts} | self._description.entry()

    @property
    def step(self) -> int:
        return self._state.progress.step

    @property
    def resumed_progress(self) -> dict[str, Any] | None:
        """The counters from the loaded checkpoint. None on a fresh start and after the first step."""
        return None if self._resumed is None else dict(self._resumed.reader.skeleton["progress"])

    def reload_model(self) -> None:
        """Reload the model weights from the checkpoint. Only valid until the first step ends."""
        assert self._resumed is not None
        weights = self._resumed.reader.read(("model",), self.model.read()["model"], self.model)
        self.model.load_model({"model": weights})

    def read_saved(self, reader: Reader) -> dict[str, Any]:
        """Read the registered parts from a checkpoint. For unregistered parts, only verify checksums."""
        saved = reader.skeleton["state"]
        parts = self._parts()
        self._unregistered_parts = saved.keys() - parts.keys()
        reader.verify({name: saved[name] for name in self._unregistered_parts})
        return {
            "state": {
                name: self._read_saved_part(reader, name, parts[name]) for name in parts if name in saved
            }
        }

    def load(self, resumed: Resumed) -> None:
        """Apply a checkpoint. To free memory, this removes all but the RNG state from ``resumed.state``."""
        self._resumed = resumed
        self.model.load_model(resumed.state)
        self._load_parts(resumed)  # loading a part may add parameter groups to the optimizer
        self.model.load_optimizer(resumed.state, resumed.reader.skeleton["model"])
        for key in resumed.state.keys() - {"rng"}:
            del resumed.state[key]

    def _load_parts(self, resumed: Resumed) -> None:
        values = resumed.state.pop("state")
        for name, functions in self._parts().items():
            if name in values:
                functions.load(values[name])
            elif name not in OPTIONAL_PARTS:
                _log.warning("The checkpoint has no state %r, which keeps its initial value", name)
        self._load_progress(resumed.reader.skeleton["progress"])

    def load_registered(self, key: str) -> None:
        """Load a part that the script registered after the checkpoint was loaded."""
        name = self._checkpoint_name(key)
        parts = self._parts()
        if self._resumed is not None and name in self._unregistered_parts:
            self._unregistered_parts.remove(name)
            parts[name].load(self._read_saved_part(self._resumed.reader, name, parts[name]))

    def training_begins(self) -> None:
        """Restore the RNG state. If it were restored earlier, the script's setup code could change it."""
        if self._resumed is not None:
            restore_generators(self._resumed.state["rng"], self._resumed.reader.part.step)

    def first_step_ended(self) -> None:
        resumed = self._resumed
        self._resumed = None
        if resumed is not None:
            for name in sorted(self._unregistered_parts):
                _log.warning("The state %r of the checkpoint was not registered, and is dropped", name)

    def loop_ended(self) -> None:
        """Sample the trained weights, for ``report_replaced_weights``."""
        if self._final_step != self.step:
            self._final_weights = self._sample_weights()
            self._final_step = self.step

    def report_replaced_weights(self) -> None:
        """Warn if the script has changed the weights since its training loop ended.

        This only warns, because a script may load its best or averaged weights to have them saved.
        """
        step = self._final_step
        is_idle_resume = self._resumed is not None  # the job has resumed, but had no step left to train
        if step == self.step and not is_idle_resume and self._final_weights != self._sample_weights():
            _log.warning(
                "The script changed the weights after training, so the checkpoint of step %d holds the "
                "changed ones. To keep the trained ones, call manager.finish_checkpoints() before the change",
                step,
            )

    def _sample_weights(self) -> list[bytes]:
        groups = self.model.optimizer.param_groups
        return [
            first_bytes(local(parameter))
            for group in groups
            for parameter in group["params"]
            if parameter.requires_grad and not is_lazy(parameter)
        ]

    def _checkpoint_name(self, key: str) -> str:
        if replacement := self._overrides.get(key):
            name, _ = replacement
            return name
        # The prefix keeps a script's own key, such as "scheduler", from colliding with one of these names.
        return CHECKPOINT_NAMES.get(key, f"registered {key}" if key in CHECKPOINT_NAMES.values() else key)

    def _parts(self) -> dict[str, StateFns]:
        """Return the functions of each part to save, by its name in the checkpoint."""
        parts = {}
        for key, functions in self._state.registered.items():
            if key not in self._overrides:
                parts[self._checkpoint_name(key)] = functions
            elif replacement := self._overrides[key]:
                name, replaced_functions = replacement
                parts[name] = replaced_functions
        return parts

    def _read_saved_part(self, reader: Reader, name: str, functions: StateFns) -> Any:
        own = functions.save()
        saved = reader.read(("state", name), own, self.model)
        if not self._may_differ or reader.part.replica == self._replica:
            return saved
        values = by_path({name: own})

        def keep_local_value(path: str, value: Any) -> Any:
            return values[path] if path in values and matches_any_key(path, self._may_differ) else value

        return transform({name: saved}, keep_local_value)[name]

    def _samples_consumed(self) -> int | None:
        """Return the data position in samples, so that it stays valid if the number of ranks changes."""
        if (sampler := self._sampler) is None:
            return None
        progress = self._state.progress
        fixed = sampler.global_batch
        shares = (
            progress.batches if fixed is None else progress.step * fixed.shares + self._state.share_offset
        )
        return shares * sampler.order.share_size

    def _load_progress(self, saved: dict[str, Any]) -> None:
        """Restore the counters, and convert the data position to this run's batch size and dataset."""
        samples = saved.get("samples")
        sampler = self._sampler
        # A checkpoint from a job without replicas has only the step, which stands for one share.
        progress = {"batches_committed": saved["step"]} | saved
        if sampler is not None and samples is not None:
            samples = _rescale_to_dataset(samples, saved.get("samples_per_epoch"), sampler)
            shares = _samples_to_shares(samples, sampler)
            fixed = sampler.global_batch
            if fixed is None:
                progress |= {"batches_committed": shares, "share_offset": 0}
            else:
                # With a fixed global batch, the position follows from the step. The offset makes up for
                # earlier steps of another size.
                progress["share_offset"] = shares - saved["step"] * fixed.shares
        self._state.load_progress(progress)
        if sampler is not None and samples is not None and samples != self._samples_consumed():
            _log.warning(
                "The batch size has changed, so the data continues at sample %d instead of %d",
                self._samples_consumed(),
                samples,
            )


def _data_settings(sampler: BatchSchedule) -> dict[str, Any]:
    seed = getattr(sampler, "order_seed", None)
    return {
        "the length of the dataset": sampler.samples_per_epoch,
        DATA_SEED: sampler.order.seed if seed is None else seed,
    }


def _rescale_to_dataset(samples: int, saved_length: int | None, sampler: BatchSchedule) -> int:
    """If the dataset's length has changed, keep the epoch and the completed fraction of it.

    Sample 2,500 with a length of 1,000 becomes sample 5,000 with a length of 2,000, rounded to whole shares.
    """
    length = sampler.samples_per_epoch
    if not saved_length or not length or saved_length == length:
        return samples
    return _samples_to_shares(samples * length // saved_length, sampler) * sampler.order.share_size


def _samples_to_shares(samples: int, sampler: BatchSchedule) -> int:
    """Convert a sample count to shares, rounding down unless that would reopen a completed epoch."""
    shares = samples // sampler.order.share_size
    length = sampler.samples_per_epoch
    if length is not None and sampler.order.epochs_before(shares) < samples // length:
        return shares + 1
    return shares
