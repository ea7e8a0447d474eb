"""Lets a Manager and its optimizers address all of its DDP wrappers together.

Each wrapper adds itself, with its ``GradientNorms``. The references are weak, so a script can drop a model.
This module also detects a forward pass between two steps, which a heal would make stale.

``optimizer.step()`` calls ``before_update`` and ``on_step_ended``, and only then tries to commit. The Manager
runs ``_check``, and either ``on_commit`` or ``on_discard`` follows.
"""

from __future__ import annotations

import threading
from itertools import chain
from typing import Any
from weakref import ref

from procguard.adapters.torch import internals


class Models:
    """Forwards the step's events to each live wrapper, in order of creation."""

    def __init__(self) -> None:
        self._wrappers: list[ref[Any]] = []
        self._norms: list[ref[Any]] = []
        self._is_registered = False
        self.last_step_committed = False
        self._after_step = threading.local()
        """``nodes`` is how many graph nodes autograd had created by the last step. It counts per thread."""

    def add(self, manager: Any, model: Any, norms: Any) -> None:
        """Register a wrapper. A replica that heals also loads the wrapper's ``requires_grad`` flags."""
        if not self._is_registered:
            self._is_registered = True
            manager.register_state_dict_fn("trained parameters", self._load_flags, self._flags)
            if hasattr(manager, "check_before_commit"):
                manager.check_before_commit(self._check)
        self._wrappers = [*map(ref, _alive(self._wrappers)), ref(model)]
        self._norms = [*map(ref, _alive(self._norms)), ref(norms)]
        self.on_step_ended()  # what autograd has recorded during the setup is not a forward pass

    def on_step_ended(self) -> None:
        """Start looking for the next forward pass. The step counts as discarded until ``on_commit``."""
        self._after_step.nodes = internals.autograd_nodes_created()
        self.last_step_committed = False

    def on_commit(self) -> None:
        self.last_step_committed = True
        for model in _alive(self._wrappers):
            model.on_commit()

    def on_discard(self) -> None:
        for model in _alive(self._wrappers):
            model._on_discard()

    def before_update(self) -> None:
        """In a job with one process, check a backward pass that has reached none of the hooked parameters."""
        for model in _alive(self._wrappers):
            model._finish_missed_backward()

    def await_repair(self) -> bool:
        """Return whether NaN gradients will fail the step unless the script replaces them. Collective.

        The script may do that in a hook such as Lightning's ``on_before_optimizer_step``, which the
        framework's adapter must then run before the commit instead of after it.
        """
        return any(model._awaits_repair() for model in _alive(self._wrappers))

    def not_averaged(self, parameters: list[Any]) -> list[Any]:
        """Return the trained parameters that have a gradient, but belong to no wrapper."""
        for model in _alive(self._wrappers):
            parameters = model._averaged.others(parameters)
        return [
            parameter for parameter in parameters if parameter.grad is not None and parameter.requires_grad
        ]

    def may_have_run_forward(self) -> bool:
        """Return whether autograd has recorded anything since the last step, through any method or hook."""
        before = getattr(self._after_step, "nodes", 0)
        return bool(_alive(self._wrappers)) and internals.autograd_nodes_created() != before

    def are_saved_for_backward(self) -> bool:
        """Return whether autograd holds any weights for a backward pass, which a heal would break."""
        parameters = (parameter for model in _alive(self._wrappers) for parameter in model.parameters())
        return any(map(internals.is_saved_for_backward, parameters))

    def norms(self) -> list[float]:
        """Return this rank's own gradient norms, by parameter. Empty if it has contributed no gradients."""
        found = _alive(self._norms)
        if not any(norms.has_values for norms in found):
            return []
        return list(chain.from_iterable([norms.values() for norms in found]))

    def forget_norms(self) -> None:
        for norms in _alive(self._norms):
            norms.clear()

    def _check(self) -> None:
        for model in _alive(self._wrappers):
            model.check_before_commit()

    def _flags(self) -> list[bytes]:
        return [model.requires_grad_flags() for model in _alive(self._wrappers)]

    def _load_flags(self, flags_per_model: list[bytes]) -> None:
        for model, flags in zip(_alive(self._wrappers), flags_per_model, strict=False):
            model.set_requires_grad_flags(flags)


def _alive(references: list[ref[Any]]) -> list[Any]:
    return [target for reference in references if (target := reference()) is not None]
