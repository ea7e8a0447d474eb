"""Follows the loop of a Transformers ``Trainer``, or of a subclass, through methods of that one object.

``auto_prepare`` calls ``follow`` in place of ``train``. This module chooses the ``Loop`` for the installed
version, which wraps those methods to take snapshots and to resume.
"""

from __future__ import annotations

import logging
import os
import sys
from contextlib import ExitStack
from typing import Any

from procguard.adapters.auto.mode import Training
from procguard.adapters.tested_versions import minor_release
from procguard.adapters.torch.one_world.edits.arguments import TRANSFORMERS_TERMS
from procguard.adapters.torch.one_world.edits.settings import InitialModel, TrainerScriptSettings
from procguard.adapters.torch.one_world.manager import OneWorldManager, offering
from procguard.adapters.torch.one_world.trainer_session import (
    wrap,
)
from procguard.adapters.torch.one_world.transformers_loop import Loop, Method
from procguard.adapters.torch.one_world.transformers_single import SingleFunctionLoop
from procguard.adapters.torch.one_world.transformers_split import SplitLoop
from procguard.system.logs import once_per_console

SPLIT_FROM = (5, 3)
"""The release that has divided the loop into several methods."""

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


def is_training(
    trainer: Any, resume_from_checkpoint: Any = None, trial: Any = None, *_: Any, **__: Any
) -> bool:
    """Return whether this call of ``train`` is a training to follow.

    A search's trials differ after a restart, and a ``ProcGuardTrainer`` saves itself.
    """
    own = getattr(sys.modules.get("procguard.adapters.transformers.trainer"), "ProcGuardTrainer", ())
    return trial is None and not isinstance(trainer, own)


def follow(train: Method, trainer: Any, training: Training | None, *args: Any, **kwargs: Any) -> Any:
    """Call ``Trainer.train``. With ``auto_find_batch_size``, it may start its loop several times.

    ``training`` is None if this call is not saved. In either case, ``offering`` sets ``trainer.manager`` to a
    stand-in, so that callbacks that were written for replicas still work.
    """

    def run_loop(original: Method, *args: Any, **kwargs: Any) -> Any:
        with ExitStack() as patches:
            assert training is not None
            settings = TrainerScriptSettings(TRANSFORMERS_TERMS, trainer.args.world_size, model)
            loop_class(trainer, training, manager, patches, settings)  # its constructor wraps the methods
            return original(*args, **kwargs)

    manager = OneWorldManager(lambda: trainer.state.global_step, has_checkpoints=training is not None)
    with offering(manager, trainer), ExitStack() as patches:
        if training is None:
            return train(trainer, *args, **kwargs)
        loop_class = _loop_class(trainer)
        model = InitialModel.of(trainer.model)
        path = args[0] if args else kwargs.pop("resume_from_checkpoint", None)
        wrap(patches, trainer, "_inner_training_loop", run_loop)
        return train(trainer, _unless_incomplete(path, trainer.args.output_dir), *args[1:], **kwargs)


def _loop_class(trainer: Any) -> type[Loop]:
    """Return the loop for the installed version. Raises ``UsageError`` if that lacks a hook."""
    package = sys.modules["transformers"]
    kind = SingleFunctionLoop if minor_release(package.__version__) < SPLIT_FROM else SplitLoop
    kind.require_hooks(package, trainer)
    return kind


def _unless_incomplete(path: Any, output_dir: str) -> Any:
    """Return ``resume_from_checkpoint``, or None if it names a half-written checkpoint of this Trainer.

    A failure while the Trainer saves leaves a directory that scripts take for their last checkpoint. The
    Trainer writes ``trainer_state.json`` last.
    """
    found = path
    if path is True and os.path.isdir(output_dir):
        found = sys.modules["transformers.trainer"].get_last_checkpoint(output_dir)
    if not isinstance(found, (str, os.PathLike)) or not os.path.isdir(found):
        return path
    is_own = os.path.dirname(os.path.abspath(found)) == os.path.abspath(output_dir)
    if not is_own or os.path.exists(os.path.join(found, "trainer_state.json")):
        return path
    _log.warning("The Trainer's checkpoint %s is incomplete, so only ProcGuard's own state is resumed", found)
    return None
