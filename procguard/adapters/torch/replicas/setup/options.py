"""The options of ``prepare``, Lightning, Transformers and Accelerate, with their defaults and checks."""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field, fields
from datetime import timedelta
from difflib import get_close_matches
from typing import Any, TypedDict, cast

from procguard.client.manager import Manager
from procguard.env import OnNonfinite
from procguard.errors import UsageError
from procguard.snapshots.options import CheckpointOptions

DEFAULT_TIMEOUT = timedelta(minutes=10)
"""A collective must outlast a peer's evaluation or save. Crashes are detected independently."""
GRADIENT_CHECKS = ("check_outliers", "audit_every")


class DataOptions(TypedDict, total=False):
    """Arguments of ``ElasticLoader``."""

    seed: int | None
    batches_per_step: int
    global_batch_size: int | None
    seed_micro_batches: bool
    shuffle_buffer: int
    open_shards: int | None
    skip_bad_batches: bool


@dataclass(frozen=True)
class SetupOptions:
    """A front end's keyword arguments, sorted by the component that uses them.

    The first fields are the arguments of ``Manager`` whose defaults differ from its own.
    """

    min_replica_size: int = 1
    use_async_quorum: bool = False  # the step count selects the batch, so a replica must heal first
    timeout: timedelta = DEFAULT_TIMEOUT
    check_state_every: int = 1000
    on_nonfinite: OnNonfinite = "exclude"
    check_outliers: bool | None = None
    audit_every: int | None = None
    data: DataOptions = field(default_factory=DataOptions)
    others: dict[str, Any] = field(default_factory=dict)
    """The remaining arguments of ``TrainingManager``, which checks their values."""

    def __post_init__(self) -> None:
        if self.audit_every is not None and (type(self.audit_every) is not int or self.audit_every < 1):
            raise UsageError(f"audit_every is {self.audit_every!r}; use a positive number of steps, or None")
        if self.check_outliers is not None and type(self.check_outliers) is not bool:
            raise UsageError(f"check_outliers is {self.check_outliers!r}; use True, False or None")

    @classmethod
    def parse(cls, arguments: dict[str, Any]) -> SetupOptions:
        """Sort a front end's keyword arguments. Raises ``UsageError`` for an unknown name."""
        of_checkpoints = [option.name for option in fields(CheckpointOptions)]
        known = [*inspect.signature(Manager).parameters, *of_checkpoints, *DataOptions.__annotations__]
        known += GRADIENT_CHECKS
        for name in sorted(arguments.keys() - known):
            guesses = " or ".join(get_close_matches(name, known))
            raise UsageError(f"{name!r} is not an option; use {guesses or 'an argument of prepare()'}")
        others = dict(arguments)
        own = {option.name: others.pop(option.name) for option in fields(cls) if option.name in others}
        data = {name: others.pop(name) for name in DataOptions.__annotations__ if name in others}
        return cls(**own, data=cast(DataOptions, data), others=others)

    @property
    def global_batch_size(self) -> int | None:
        return self.data.get("global_batch_size")

    def manager_arguments(self) -> dict[str, Any]:
        return self.others | {
            name: value
            for name, value in vars(self).items()
            if name not in ("data", "others", *GRADIENT_CHECKS)
        }

    def check_accumulation(self, option: str, value: int) -> None:
        """Reject a framework's own gradient accumulation ``option`` if the global batch size is fixed."""
        if self.global_batch_size is not None and value != 1:
            raise UsageError(
                f"{option}={value} conflicts with global_batch_size={self.global_batch_size}, which "
                f"determines how many batches each replica accumulates; remove {option}"
            )
