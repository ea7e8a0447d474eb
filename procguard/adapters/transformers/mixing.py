"""Mixes ``ProcGuardTrainer`` into a script's own ``Trainer`` class, for ``auto_prepare``."""

from __future__ import annotations

import inspect
from collections.abc import Mapping
from types import new_class
from typing import Any

from procguard.adapters.transformers.trainer import ProcGuardTrainer

OWN_KEYWORDS = frozenset(
    name
    for name, parameter in inspect.signature(ProcGuardTrainer.__init__).parameters.items()
    if parameter.kind is parameter.KEYWORD_ONLY
)


def fault_tolerant_class(cls: Any, options: Mapping[str, Any]) -> Any:
    """Return ``class Both(ProcGuardTrainer, cls)``, with the name and the arguments of ``cls``.

    ``options`` are those of ``auto_prepare``.
    """
    if issubclass(cls, ProcGuardTrainer):
        return cls
    own = {name: value for name, value in options.items() if name in OWN_KEYWORDS}
    manager_options = {name: value for name, value in options.items() if name not in own}
    own["manager"] = manager_options | own.get("manager", {})

    # The script's class may have a keyword that ProcGuardTrainer has too, such as ``checkpoint_dir``. Those
    # keywords pass ProcGuardTrainer inside ``script_keywords``.
    def initialize(self: Any, *args: Any, **kwargs: Any) -> None:
        shared = {name: kwargs.pop(name) for name in OWN_KEYWORDS & kwargs.keys()}
        ProcGuardTrainer.__init__(self, *args, script_keywords=shared, **kwargs, **own)

    def initialize_script(self: Any, *args: Any, script_keywords: dict[str, Any], **kwargs: Any) -> None:
        cls.__init__(self, *args, **kwargs, **script_keywords)

    def subclass(bases: tuple[type, ...], **members: Any) -> type:
        # Libraries write the trainer's class name into model cards.
        members |= {"__module__": cls.__module__, "__qualname__": cls.__qualname__, "__doc__": cls.__doc__}
        return new_class(cls.__name__, bases, exec_body=lambda namespace: namespace.update(members))

    script = subclass((cls,), __init__=initialize_script)
    # The script was written for torchrun, so ``_matches_torchrun`` makes the replicas train on the same
    # batches.
    return subclass((ProcGuardTrainer, script), __init__=initialize, _matches_torchrun=True)
