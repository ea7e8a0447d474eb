"""Installs the probe before the script starts. Each patch waits until the script imports its module.

The *probe* is the code with which ``--rehearse`` records a worker's optimizer updates and injects faults. In
a run without faults, which is the reference, it also turns off ProcGuard's saving.

The reference thus shows how the script trains without ProcGuard. ``Tracer`` records and injects, ``Passes``
notes batches and epochs, and ``Fence`` rejects writes to the real job's checkpoint directory.
``SnapshotSteering`` places a snapshot before each kill, because a short run takes too few.
"""

from __future__ import annotations

import os
import sys
from functools import partial
from pathlib import Path
from typing import Any

from procguard.env import REHEARSAL
from procguard.rehearsal.directory import RunDirectory
from procguard.rehearsal.probe.fence import Fence
from procguard.rehearsal.probe.passes import Passes
from procguard.rehearsal.probe.snapshots import SnapshotSteering
from procguard.rehearsal.probe.tracer import Tracer
from procguard.system.after_import import after_import


def install() -> None:
    if not isinstance(path := REHEARSAL.read(os.environ), Path):
        return
    directory = RunDirectory(path)
    instructions = directory.instructions()
    passes = Passes()
    tracer = Tracer(directory, instructions, passes)
    fence = Fence(path, instructions.real_directory, tracer.record_write)
    fence.install()
    after_import("torch.utils.data.dataloader", passes.install)
    after_import("torch.optim.optimizer", tracer.install)
    if instructions.faults:
        after_import("procguard.adapters.torch.one_world.session", SnapshotSteering(tracer).install)
    else:
        after_import("procguard.adapters.auto", _disable_auto_prepare)
        after_import("procguard.adapters.torch", partial(_disable_checkpointer, passes, fence))


def _disable_auto_prepare(module: Any) -> None:
    module.auto_prepare = lambda **options: None


def _disable_checkpointer(passes: Passes, fence: Fence, package: Any) -> None:
    from procguard.rehearsal.probe.idle_checkpointer import IdleCheckpointer

    IdleCheckpointer.passes = passes
    IdleCheckpointer.fence = fence
    vars(sys.modules[package.Checkpointer.__module__])["Checkpointer"] = IdleCheckpointer
    package.Checkpointer = IdleCheckpointer
