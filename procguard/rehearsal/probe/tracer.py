"""Records each optimizer update of one process and the state between them, and injects the next fault.

A rehearsal compares these records with those of a run without faults, the *reference*. ``Numbering`` numbers
the updates across restarts. Each injected fault leaves a file in the run's directory, so a restarted worker
knows which one is next. For a preemption, that file also makes ``runner`` send SIGTERM to the launcher.
"""

from __future__ import annotations

import atexit
import os
import signal
import sys
import threading
import time
import traceback
import zlib
from functools import cached_property
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

import msgspec

from procguard.rehearsal.directory import RunDirectory
from procguard.rehearsal.numbering import Numbering
from procguard.rehearsal.probe.checksums import full_checksum, gradient_sample
from procguard.rehearsal.probe.forwards import Forwards
from procguard.rehearsal.probe.passes import Passes
from procguard.rehearsal.records import Attempt, Fault, FaultKind, Instructions, Reading, Update, Write

if TYPE_CHECKING:
    from procguard.rehearsal.probe.variables import StateReader

SIGNAL_TIMEOUT_S = 30.0
POLL_S = 0.05


class Tracer:
    """Hooks into every optimizer of a rehearsed worker, and appends its updates to the worker's trace.

    Of nested optimizers, only the innermost one's step counts as an update.

    Attributes:
        fault: the fault that ends this attempt, if one is left.
        last: the number of the last update.
        snapshot_bytes, pause_s: a snapshot's size and cost, which ``snapshots`` sets for the next record.
    """

    def __init__(self, directory: RunDirectory, instructions: Instructions, passes: Passes) -> None:
        self._directory = directory
        self._instructions = instructions
        self._passes = passes
        self._earlier_faults = directory.count_faults()
        self.fault = next(iter(instructions.faults[self._earlier_faults :]), None)
        self.last = 0
        self.snapshot_bytes = 0
        self.pause_s = 0.0
        self._is_warm = bool(getattr(sys.modules.get("_procguard_hook.trial"), "pending", None))
        """Whether this worker was forked from the standby."""
        self._begun: Update | None = None
        self._variables: dict[str, str] = {}
        self._recorded_variables: dict[str, str] = {}
        self._forwards = Forwards(self._before_forward)
        self._pid = os.getpid()
        self._updates = 0
        self._early_records: list[Reading | Write] = []
        """These wait for the first update, since only a process that trains has a rank and a trace."""

    def install(self, module: Any) -> None:
        from torch._compile import _disable_dynamo

        def before_update(optimizer: Any, *_: Any) -> None:
            self._before_update(optimizer)

        def after_update(optimizer: Any, *_: Any) -> None:
            self._after_update(optimizer)

        module.register_optimizer_step_pre_hook(_disable_dynamo(before_update))
        module.register_optimizer_step_post_hook(_disable_dynamo(after_update))
        self._forwards.install()

    def read_state(self) -> None:
        """Record the state at a point between two steps."""
        self._forwards.begin_step()
        self._record(Reading(self._updates, self._changes(self._reader.describe())))

    def record_write(self, path: str) -> None:
        # Before its first update, a job writes downloads and caches, but no results.
        has_trained = self._updates or self._earlier_faults
        if has_trained and path.isprintable():
            self._record(Write(self._updates, path))

    def _before_forward(self, module: Any) -> None:
        self._reader.include(module)
        if self._instructions.faults:
            self._record(Reading(self._updates, self._changes(self._reader.describe()), is_forward=True))

    def _record(self, record: Reading | Write) -> None:
        if os.getpid() != self._pid:
            return
        if self._updates:
            self._trace.write(msgspec.json.encode(record) + b"\n")
        else:
            self._early_records.append(record)

    def _changes(self, variables: dict[str, str]) -> dict[str, str]:
        """Return what has changed since the last update. An empty value means that a variable is gone."""
        recorded = self._recorded_variables
        changed = {label: value for label, value in variables.items() if recorded.get(label) != value}
        return changed | dict.fromkeys(recorded.keys() - variables.keys(), "")

    @cached_property
    def _reader(self) -> StateReader:
        from procguard.rehearsal.probe.variables import StateReader

        return StateReader()

    @cached_property
    def _rank(self) -> int:
        import torch.distributed as dist

        return int(dist.get_rank() if dist.is_initialized() else os.environ.get("RANK", "0"))

    @cached_property
    def _numbering(self) -> Numbering:
        def updates_in(directory: RunDirectory) -> list[Update]:
            return [update for attempt in directory.attempts(self._rank) for update in attempt.updates]

        reference = RunDirectory(Path(self._instructions.reference))
        return Numbering(updates_in(self._directory), updates_in(reference))

    @cached_property
    def _trace(self) -> BinaryIO:
        return self._directory.begin_trace(Attempt(self._rank, self._earlier_faults, self._is_warm))

    def _before_update(self, optimizer: Any) -> None:
        if _is_initializing_state():
            return
        rates = [float(group.get("lr") or 0) for group in optimizer.param_groups]
        # The 0 stands for the checksum of the new weights. An inner optimizer's step replaces this record.
        self._begun = Update(_weights(optimizer), 0, self._passes.batch, zlib.crc32(str(rates).encode()))
        self._reader.include(optimizer)
        self._variables = self._reader.describe()

    def _after_update(self, optimizer: Any) -> None:
        if (update := self._begun) is None:
            return
        self._begun = None
        update.after = _weights(optimizer)
        update.gradients = gradient_sample(_parameters(optimizer))  # a closure computes them inside the step
        update.begins_epoch = self._passes.take_epoch_start()
        update.variables = self._changes(self._variables)
        self._recorded_variables = self._variables
        update.snapshot_bytes = self.snapshot_bytes
        update.pause_s = self.pause_s
        self.snapshot_bytes = 0
        self._numbering.assign(update)
        self.last = update.number
        for record in [*self._early_records, update]:
            self._trace.write(msgspec.json.encode(record) + b"\n")
        self._early_records.clear()
        self._updates += 1
        self._forwards.begin_step()
        if self.fault is not None and self.last >= self.fault.update:
            self._reach_fault(self.fault)

    def _read_at_exit(self, held: list[Any]) -> None:
        self._record(Reading(self._updates, self._changes(self._reader.describe_only(held))))

    def _reach_fault(self, fault: Fault) -> None:
        if fault.kind is FaultKind.PREEMPTION:
            # A script's own signal handler may save and exit at any point before the next forward pass.
            self.read_state()
            atexit.unregister(self._read_at_exit)
            atexit.register(self._read_at_exit, self._reader.models_and_optimizers())
        if self._rank != self._instructions.victim:
            return
        self.fault = None
        if fault.kind is FaultKind.PREEMPTION:
            self._await_preemption()
        else:
            self._directory.record_fault(self._earlier_faults)
            os.kill(os.getpid(), signal.SIGKILL)

    def _await_preemption(self) -> None:
        """Hold training until the launcher has passed on its SIGTERM, or a fast job would finish first."""
        handler = signal.getsignal(signal.SIGTERM)
        if handler is None or threading.current_thread() is not threading.main_thread():
            self._directory.record_fault(self._earlier_faults)
            return
        received: list[int] = []
        signal.signal(signal.SIGTERM, lambda number, _: received.append(number))
        try:
            self._directory.record_fault(self._earlier_faults)
            deadline = time.monotonic() + SIGNAL_TIMEOUT_S
            while not received and time.monotonic() < deadline:
                time.sleep(POLL_S)
            time.sleep(POLL_S)  # for the signals to the other ranks
        finally:
            signal.signal(signal.SIGTERM, handler)
        signal.raise_signal(signal.SIGTERM)


def _parameters(optimizer: Any) -> list[Any]:
    return [parameter for group in optimizer.param_groups for parameter in group["params"]]


def _weights(optimizer: Any) -> int:
    return full_checksum(_parameters(optimizer))


def _is_initializing_state() -> bool:
    """Return whether this step only creates the optimizer's state, as these libraries do before a load."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        module = str(frame.f_globals.get("__name__"))
        if module.startswith("torch.distributed.checkpoint"):
            return True
        if module.startswith("deepspeed") and frame.f_code.co_name == "initialize_optimizer_states":
            return True
    return False
