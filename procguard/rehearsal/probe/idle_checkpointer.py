"""The ``Checkpointer`` of a reference run. It counts steps, and saves and restores nothing.

A rehearsal compares a run with faults to this reference, which must show how the script trains without
ProcGuard. ``hooks`` therefore replaces ``Checkpointer`` with this class, which has the same interface.

A script may compute with ``step``, so it must count as the real class does: with loaders, one step for each
batch that an optimizer update follows. ``hooks`` also sets ``passes``, which records where epochs begin, and
``fence``, which rejects writes to the real job's directory.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator, Mapping
from functools import partial
from typing import Any, ClassVar

import torch

from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.state.data import interception
from procguard.adapters.torch.state.script.updates import Updates
from procguard.adapters.torch.state.script.wrappers import inner_optimizer
from procguard.env import REHEARSAL
from procguard.rehearsal.probe.fence import Fence
from procguard.rehearsal.probe.passes import Passes


class IdleCheckpointer:
    passes: ClassVar[Passes]
    fence: ClassVar[Fence]
    first_batch = 0

    def __init__(
        self,
        checkpoint_dir: str | os.PathLike[str] | None = None,
        model: Any = None,
        optimizer: Any = None,
        state: Mapping[str, Any] | None = None,
        *,
        loader: Any = None,
        **_: Any,
    ) -> None:
        if checkpoint_dir is not None:
            self.fence.protect(checkpoint_dir)
            if os.path.realpath(checkpoint_dir).startswith(str(REHEARSAL.read(os.environ))):
                os.makedirs(checkpoint_dir, exist_ok=True)  # the script may put its own files there
        self._steps = 0
        self._has_loaders = loader is not None
        self._has_untrained_batch = False
        self._loaders: list[Any] = []
        # A DeepSpeed engine counts its own steps.
        self._engine = model if type(model).__module__.startswith("deepspeed") else None
        declared = [value for value in (state or {}).values() if isinstance(value, torch.optim.Optimizer)]
        optimizers = [*map(inner_optimizer, _as_list(optimizer)), *declared]
        # Calls back on each optimizer update. An update inside ``torch.compile`` is reported by ``poll``.
        self._updates = Updates(optimizers if self._engine is None else [], self._count_update)
        for followed in _as_list(loader):
            self.follow(followed)

    @property
    def step(self) -> int:
        if self._has_loaders and self._engine is not None:
            return int(self._engine.global_steps)
        self._updates.poll()
        return self._steps

    def epochs(self, *limits: int) -> Iterator[int]:
        for epoch in range(*limits):
            self.passes.declare_epoch()
            self._note_batch()  # as in the real class, an update counts even before the first batch
            yield epoch

    def follow(self, loader: Any) -> Any:
        self._loaders.append(loader)
        interception.intercept(
            loader, partial(_Batches, interception.own_iteration(loader), self._note_batch)
        )
        return loader

    def end_step(self) -> None:
        if not self._has_loaders:
            self._steps += 1
        # Without an optimizer, only this call shows an update.
        elif not self._updates.optimizers:
            self._count_update()

    def wait(self) -> None:
        pass

    def request_stop(self) -> None:
        pass

    def status(self) -> CheckpointStatus:
        return CheckpointStatus(None, None, None, None, 0, None)

    def close(self) -> None:
        self._updates.close()
        for loader in self._loaders:
            interception.release(loader)

    def __enter__(self) -> IdleCheckpointer:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _note_batch(self) -> None:
        self._updates.poll()
        self._has_untrained_batch = True

    def _count_update(self) -> None:
        if self._has_untrained_batch:
            self._has_untrained_batch = False
            self._steps += 1


class _Batches:
    """A loader's own iterator, which also reports each batch."""

    def __init__(self, iterate: Callable[[], Any], on_batch: Callable[[], None]) -> None:
        self._iterator = iterate()
        self._on_batch = on_batch

    def __iter__(self) -> _Batches:
        return self

    def __next__(self) -> Any:
        batch = next(self._iterator)
        self._on_batch()
        return batch

    def __len__(self) -> int:
        return len(self._iterator)

    def __bool__(self) -> bool:
        return True

    def __getattr__(self, name: str) -> Any:
        return getattr(self._iterator, name)


def _as_list(value: Any) -> list[Any]:
    if value is None:
        return []
    return list(value) if isinstance(value, (list, tuple)) else [value]
