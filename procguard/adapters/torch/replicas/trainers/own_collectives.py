"""Warns once if a script's training step has a collective of its own, which covers only one replica.

Under torchrun, a call such as ``all_gather`` spans the whole job, so a loss that depends on it changes with
replicas. During a step, the adapters wrap the collectives, and each wrapper checks which module has called
it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import wraps
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.patching import replaced
from procguard.adapters.torch import internals
from procguard.containment.parts import WARNINGS
from procguard.system.logs import once_per_console

COLLECTIVES = (
    *("all_gather", "all_gather_into_tensor", "all_gather_object", "all_reduce", "all_to_all"),
    *("all_to_all_single", "broadcast", "gather", "reduce", "reduce_scatter_tensor"),
)
HELPERS = ("accelerate.", "lightning_utilities.", "torch.distributed.nn.", "torch.autograd.function")
"""These modules run a collective for their caller."""
NOT_SCRIPT = ("torch.", "transformers.trainer", "lightning.", "torchmetrics.", "procguard.")
"""The collectives of these modules belong to a framework, and cause no warning."""

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class OwnCollectives:
    """Watches ``torch.distributed``, and a framework's ``methods``, which a replica of one rank has too."""

    def __init__(self, *methods: str) -> None:
        self._methods = methods
        self._has_warned = False

    @contextmanager
    def watching(self, framework: Any, *, has_peers: bool) -> Iterator[None]:
        owners = [(dist, COLLECTIVES), (framework, self._methods)]
        with ExitStack() as patches:
            if has_peers and not self._has_warned:
                for owner, names in owners:
                    watched = {name: self._watched(getattr(owner, name), name) for name in names}
                    patches.enter_context(replaced(vars(owner), watched))
            yield

    def _watched(self, original: Callable[..., Any], name: str) -> Callable[..., Any]:
        @wraps(original)
        def collective(*args: Any, **kwargs: Any) -> Any:
            if not (torch.compiler.is_compiling() or self._has_warned) and WARNINGS.is_on:
                with WARNINGS:  # a wrapper's frame would pass for the caller
                    self._warn_if_own(name)
            return original(*args, **kwargs)

        return collective

    def _warn_if_own(self, name: str) -> None:
        module, place = internals.first_caller_outside((__name__, *HELPERS))
        if not module.startswith(NOT_SCRIPT):
            self._has_warned = True
            _log.warning(
                "%s calls %s in a training step. That covers only this replica's ranks, so if the loss "
                "depends on it, the result differs from torchrun's. To keep all ranks in one world, use "
                "--auto-prepare without --replicas",
                place,
                name,
            )
