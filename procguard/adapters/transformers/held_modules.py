"""The modules that a trainer or its callbacks hold in addition to the model, such as a reference model."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import islice
from pathlib import Path
from typing import Any

import torch
from torch import nn

from procguard.adapters.torch.model.parallelism import fsdp_modules
from procguard.adapters.torch.state.signatures import tensor_signature
from procguard.system.files import exists

FILE = "procguard_modules_{rank}.pt"
MAX_ITEMS = 1000
"""How many items of a container are searched. A longer one is probably a dataset."""


class HeldModules:
    """Saves and restores the held modules that have changed since this object was created.

    A constant reference model therefore adds nothing to heals and checkpoints. A module counts as held if it
    is an attribute, or an item of an attribute that is a list, tuple or dict.
    """

    def __init__(self, trainer: Any) -> None:
        self._trainer = trainer
        self._initial = {name: _digests(tensors) for name, tensors in self._tensors().items()}
        self._early: dict[str, dict[str, torch.Tensor]] | None = {}
        """The state that was loaded before ``on_train_begin``, in which a callback may create its module."""

    def state_dict(self) -> dict[str, dict[str, torch.Tensor]]:
        return {
            name: {key: tensor.detach() for key, tensor in tensors.items()}
            for name, tensors in self._tensors().items()
            if _digests(tensors) != self._initial.get(name)
        }

    def load_state_dict(self, state: dict[str, dict[str, torch.Tensor]]) -> None:
        if self._early is not None:
            self._early = {
                name: {key: tensor.to("cpu", copy=True) for key, tensor in tensors.items()}
                for name, tensors in state.items()
            }
        for name, tensors in self._tensors().items():
            for key in tensors.keys() & state.get(name, {}).keys():
                tensors[key].detach().copy_(state[name][key])

    def train_begun(self) -> None:
        """Load the state again after the callbacks' ``on_train_begin``, which may have created modules."""
        early = self._early
        self._early = None
        if early:
            self.load_state_dict(early)

    def save(self, directory: Path, rank: int) -> None:
        """Add the state to a checkpoint of ``Trainer``."""
        if state := self.state_dict():
            directory.mkdir(parents=True, exist_ok=True)
            torch.save(state, directory / FILE.format(rank=rank))

    def load(self, directory: Path, rank: int) -> None:
        # Fall back to rank 0's file, because it may be the only rank that has written the checkpoint.
        for path in (directory / FILE.format(rank=writer) for writer in (rank, 0)):
            if exists(path):
                self.load_state_dict(torch.load(path, map_location="cpu", weights_only=True))
                return

    def trained_outside_model(self) -> str | None:
        """Describe the optimizer's parameters that the model does not have, or return None.

        Their gradients would not be averaged, so the trainer then allows only one replica.
        """
        groups = self._trainer.optimizer.param_groups
        outside = {
            id(parameter) for group in groups for parameter in group["params"] if parameter.requires_grad
        }
        outside -= set(map(id, self._trainer.model.parameters()))
        if not outside:
            return None
        held = [(name, *item) for name, tensors in self._tensors().items() for item in tensors.items()]
        names = [f"{name}.{key}" for name, key, tensor in held if id(tensor) in outside]
        return ", ".join(names[:3]) or f"{len(outside)} tensors"

    def _tensors(self) -> dict[str, dict[str, torch.Tensor]]:
        """Return each module's parameters and buffers, without the model's and without duplicates."""
        model = self._trainer.model
        found = dict[str, dict[str, torch.Tensor]]()
        modules = [
            (name, module)
            for name, module in self._modules()
            if module not in (model, self._trainer.model_wrapped)
        ]
        seen = {id(tensor) for tensor in (*model.parameters(), *model.buffers())} if modules else set()
        for name, module in modules:
            for sharded in fsdp_modules(module):
                sharded.reshard()  # a forward pass can leave gathered weights behind
            for key, tensor in (*module.named_parameters(), *module.named_buffers()):
                if id(tensor) not in seen and not tensor.is_meta:
                    seen.add(id(tensor))
                    found.setdefault(name, {})[key] = tensor
        return found

    def _modules(self) -> Iterator[tuple[str, nn.Module]]:
        """Yield each held module with a name that is the same in every process."""
        owners = {"trainer": self._trainer}
        counts = Counter[str]()
        for callback in self._trainer.callback_handler.callbacks:
            kind = type(callback).__name__
            counts[kind] += 1
            owners[f"{kind} {counts[kind]}"] = callback
        for owner, value in owners.items():
            for attribute, held in sorted(getattr(value, "__dict__", {}).items()):
                items: Iterable[tuple[Any, Any]] = [("", held)]
                if isinstance(held, (dict, list, tuple)):
                    items = held.items() if isinstance(held, dict) else enumerate(held)
                for key, item in islice(items, MAX_ITEMS):
                    if isinstance(item, nn.Module):
                        yield f"{owner}.{attribute}" + ("" if item is held else f"[{key}]"), item


def _digests(tensors: dict[str, torch.Tensor]) -> list[Any]:
    """Return a signature of each tensor's content.

    Read the values: an update through ``.data`` leaves no other trace.
    """
    return list(map(tensor_signature, tensors.values()))
