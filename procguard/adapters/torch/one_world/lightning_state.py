"""The state of Lightning's loops that its own checkpoints lack.

``one_world.lightning`` saves each piece with the job: logging counters, clocks, uncleared gradients, the
inputs from which the loaders were created, and the running sums of logged metrics.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, nullcontext
from time import monotonic, perf_counter
from typing import Any, TypedDict

from torch.optim.swa_utils import AveragedModel

from procguard.adapters.patching import replaced
from procguard.adapters.torch.one_world.lightning_hooks import package_of
from procguard.adapters.torch.one_world.lightning_versions import PROGRESS_BAR_HOOKS, require_hooks
from procguard.adapters.torch.one_world.trainer_session import named_by_class, wrap
from procguard.adapters.torch.state.declared import Registered
from procguard.adapters.torch.state.objects import TENSOR, assign, members_of
from procguard.adapters.torch.state.rng import generator_state, restore_generators
from procguard.adapters.torch.state.side_effects import AttributeBackup
from procguard.containment.parts import CONSOLE


def log_steps(validation: Any) -> Registered:
    """Save the step at which a validation logs with ``on_step=True``."""

    def counts() -> dict[int, int]:
        return getattr(validation, "_seen_batches_per_dataloader", {})

    registered = Registered()
    registered.add("validation", lambda saved: counts().update(saved), lambda: dict(counts()))
    return registered


def clocks(trainer: Any) -> Registered:
    """Save Lightning's readings of a clock as ages, because the next process has another clock."""
    registered = Registered()

    def add(name: str, readings: dict[Any, Any], key: Any, clock: Callable[[], float]) -> None:
        def save() -> float | None:
            return None if readings.get(key) is None else clock() - readings[key]

        def load(age: float | None) -> None:
            if age is not None:
                readings[key] = clock() - age

        registered.add(name, load, save)

    add("validation", vars(trainer), "_last_val_time", monotonic)
    for name, callback in named_by_class(trainer.callbacks).items():
        if getattr(callback, "_train_time_interval", None):
            add(name, vars(callback), "_last_time_checked", monotonic)
        if isinstance(callback, package_of(trainer).callbacks.ThroughputMonitor):
            add(name, getattr(callback, "_t0s", {}), trainer.state.stage, perf_counter)
    return registered


def averaged_tensors(trainer: Any) -> Iterator[tuple[Any, str]]:
    """Yield the owner and key of each tensor that a ``WeightAveraging`` callback holds.

    Several such callbacks share one entry in a checkpoint, so their load hooks give all of them one average.
    To undo that, a snapshot must hold all of their tensors, even those that training has not changed yet.
    """
    averaging = getattr(package_of(trainer).callbacks, "WeightAveraging", ())
    for callback in trainer.callbacks:
        if isinstance(callback, averaging):
            for member in vars(callback).values():
                if isinstance(member, AveragedModel):
                    yield from _tensor_places(member)


def _tensor_places(model: Any) -> Iterator[tuple[Any, str]]:
    for module in model.modules():
        for key in members_of(module, with_tensors=True):
            if key.startswith(TENSOR):
                yield module, key


def lasting_gradients(trainer: Any) -> list[Any]:
    """Return the gradients if the module decides when to clear them, since it may then still need them."""
    module = trainer.lightning_module
    stock_method = package_of(trainer).LightningModule.optimizer_zero_grad
    if module.automatic_optimization and type(module).optimizer_zero_grad is stock_method:
        return []
    return [parameter.grad for parameter in trainer.strategy.model.parameters()]


@CONSOLE.function(otherwise=nullcontext())
def showing_whole_epoch(trainer: Any, began_at: int) -> AbstractContextManager[object]:
    """Give the progress bar of a resumed epoch the total that it had before the restart.

    With ``max_steps=100``, an epoch that began at step 80 has a total of 20, also after a resume at step 90.
    """
    trained = trainer.global_step - began_at

    def begin_bar(original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        with replaced(vars(trainer.fit_loop.epoch_loop), {"max_steps": trainer.max_steps + trained}):
            return original(*args, **kwargs)

    with ExitStack() as patches:
        if trained and trainer.max_steps > 0 and trainer.progress_bar_callback is not None:
            require_hooks(trainer, PROGRESS_BAR_HOOKS)
            wrap(patches, trainer.progress_bar_callback, "on_train_epoch_start", begin_bar)
        return patches.pop_all()


class Creation(TypedDict):
    """What ``train_dataloader`` or ``val_dataloader`` has seen in its latest call."""

    epoch: int
    rng: Any
    numbers: list[dict[str, Any]]
    """The numeric attributes of the module and the data module, which may count the calls."""


def creation_now(trainer: Any) -> Creation:
    numbers = [
        {key: value for key, value in members_of(owner).items() if type(value) in (int, float)}
        for owner in _loader_owners(trainer)
    ]
    return Creation(epoch=trainer.current_epoch, rng=generator_state(), numbers=numbers)


def create_loaders_again(trainer: Any, loop: Any, creation: Creation) -> None:
    """Give the fit or validation loop the loaders that it had. The caller restores the RNG state.

    The script may build them from the epoch, random numbers or a counter, so it sees those of ``creation``.
    """
    owners = _loader_owners(trainer)
    backup = AttributeBackup(owners)
    for owner, numbers in zip(owners, creation["numbers"], strict=False):
        for key, value in numbers.items():
            assign(owner, key, value)
    restore_generators(creation["rng"], 0)
    loop._combined_loader = None
    epoch = {"processed": creation["epoch"], "completed": creation["epoch"]}
    with replaced(vars(trainer.fit_loop.epoch_progress.current), epoch):
        loop.setup_data()
    backup.restore(only_scalars=True)


def _loader_owners(trainer: Any) -> list[Any]:
    return [owner for owner in (trainer.lightning_module, trainer.datamodule) if owner is not None]


class EpochSums:
    """The sums of ``self.log(on_epoch=True)``. A saved sum waits until the module logs its name again."""

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._results = trainer.fit_loop.epoch_loop._results
        self._sums: dict[str, Any] = {}
        self._calls: dict[str, dict[str, Any]] = {}

    def save(self) -> tuple[dict[str, Any], dict[str, dict[str, Any]]]:
        """Return the sums, and the arguments with which each was logged."""
        sums = dict(self._sums)
        calls = dict(self._calls)
        for key, result in self._results.items():
            if result.is_tensor and result.meta.on_epoch and not result.has_reset:
                sums[key] = {name: getattr(result, name) for name in result._defaults}
                calls[key] = _call_of(result.meta)
        return sums, calls

    def load(self, sums: dict[str, Any], calls: dict[str, dict[str, Any]]) -> None:
        """Continue these sums, in place of what the hooks that a resume repeats have logged."""
        self._sums = sums
        self._calls = calls
        for key, result in list(self._results.items()):
            if key in sums:
                vars(result).update(sums.pop(key))
            elif result.is_tensor:
                del self._results[key]

    def update_metrics(self, original: Callable[..., Any], key: str, *args: Any, **kwargs: Any) -> Any:
        """Wrap Lightning's update of a metric, so that the first one after a resume adds to the saved sum."""
        if (sums := self._sums.pop(key, None)) is not None:
            vars(self._results[key]).update(sums)
        return original(key, *args, **kwargs)

    def end_epoch(self, original: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        """Add the names that the module has logged in this epoch, but not since the resume.

        This wraps the fit loop's ``on_advance_end``, which reports the epoch's metrics.
        """
        module = self._trainer.lightning_module
        calls = self._calls
        missing = {key: sums for key, sums in self._sums.items() if key in calls}
        self._sums = {}
        self._calls = {}
        for key, sums in missing.items():
            arguments = dict(calls[key])
            # Logging a dummy value makes Lightning create the metric, whose sums are then replaced.
            with replaced(vars(module), {"_current_fx_name": arguments.pop("hook")}):
                package_of(self._trainer).LightningModule.log(module, value=0.0, batch_size=1, **arguments)
            vars(self._results[key]).update(sums)
        result = original(*args, **kwargs)
        for key in missing:
            del self._results[key]  # Lightning rejects a later call whose other arguments differ
        return result


def _call_of(meta: Any) -> dict[str, Any]:
    return {
        "hook": meta.fx,
        "name": meta.name,
        "prog_bar": meta.prog_bar,
        "logger": meta.logger,
        "on_step": meta.on_step,
        "on_epoch": True,
        "reduce_fx": meta.reduce_fx.__name__,
        "sync_dist": meta.sync.should,
        "rank_zero_only": meta.sync.rank_zero_only,
    }
