"""Reads this rank's collectives from PyTorch's flight recorder, for hang detection. Uses private APIs."""

from __future__ import annotations

import json
import os
import re
import sys
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from functools import cache, partial
from importlib.util import find_spec
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.containment import causes, parts
    from procguard.system import stacks
    from procguard.system.cuda.threads import on_used_device
else:
    from . import causes, parts, stacks
    from .cuda.threads import on_used_device

DUMP_FUNCTIONS = {"gloo": "_dump_fr_trace", "nccl": "_dump_nccl_trace"}
"""Each backend has its own buffer. From PyTorch 2.15 on, Gloo's function reads any other one by its name."""
RECORDED_AFTER = 2
"""Once a group has begun this many operations, the first of them must be in the recorder."""
WINDOW_BEFORE = 4
WINDOW_AFTER = 16
"""How many collectives to report before and after a process group's first unfinished collective."""
FRAMES_MAX = 40
NAMING_SHARE_MAX = 0.01
NAMING_WINDOW_S = 60.0
"""Reading the names of new groups holds the GIL, so it may take only that share of this window."""
COMPILATIONS = "_CompilationCallbackHandler__pending_callbacks_counter"
TRITON_COMPILATION = {("/triton/runtime/autotuner.py", "_bench"), ("/triton/compiler/compiler.py", "compile")}
"""The files and functions in which Triton tunes and compiles the kernels that a script calls directly."""
COMPILATION_S_MAX = 600.0
SIZE_VARIABLE = "TORCH_FR_BUFFER_SIZE"
OLD_SIZE_VARIABLE = "TORCH_NCCL_TRACE_BUFFER_SIZE"
RENAMED_IN = (2, 8)
"""Earlier releases of PyTorch read only the old name, and later ones warn about it."""
DEFAULT_SIZE = "2000"
"""The default of the releases in which the recorder is on."""


def turn_on() -> None:
    """Give the recorder a buffer, unless the user has chosen a size. Most releases have none by default."""
    if OLD_SIZE_VARIABLE in os.environ:
        return
    name = OLD_SIZE_VARIABLE if (_torch_release() or RENAMED_IN) < RENAMED_IN else SIZE_VARIABLE
    os.environ[name] = os.environ.get(SIZE_VARIABLE, DEFAULT_SIZE)


def _torch_release() -> tuple[int, int] | None:
    """Return the release that this interpreter would import, which need not be the launcher's."""
    with suppress(ImportError, OSError, ValueError):
        if (spec := find_spec("torch")) and spec.origin:
            with open(os.path.join(os.path.dirname(spec.origin), "version.py"), encoding="utf-8") as file:
                if found := re.search(r"__version__ = .(\d+)\.(\d+)", file.read()):
                    return int(found[1]), int(found[2])
    return None


@cache
def report_gap(text: str) -> None:
    """Print once per node that a source of evidence yields nothing, as a private API may after an upgrade."""
    if os.environ.get("LOCAL_RANK", "0") == "0":
        with suppress(OSError, ValueError):  # the script may have closed the stream
            print(f"procguard-run: {text}", file=sys.stderr)


def uses_nccl() -> bool:
    """Whether a process group has NCCL among its backends, and this process has used a GPU."""
    return "nccl" in _used_backends() and bool(sys.modules["torch.cuda"].is_initialized())


def records_all_backends() -> bool:
    """Whether no process group uses a backend whose operations are invisible here, such as MPI."""
    return _used_backends() <= DUMP_FUNCTIONS.keys()


def _used_backends() -> set[str]:
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    configs = list(getattr(world, "pg_backend_config", {}).values())
    return {_library(entry.rpartition(":")[2]) for config in configs for entry in config.split(",")}


def _group_names() -> dict[Any, str]:
    """Return the name of each process group that has not been destroyed."""
    world = getattr(sys.modules.get("torch.distributed.distributed_c10d"), "_world", None)
    return dict(getattr(world, "pg_names", {}))


def _library(backend: str) -> str:
    """Return ``nccl`` for each of PyTorch's NCCL backends, such as ``nccl2`` and ``nccl-lazy``."""
    return "nccl" if backend.startswith("nccl") else backend


class FlightRecorder:
    """Reads the flight recorder without importing torch. Reports nothing before a process group exists.

    Newer releases of PyTorch stop recording a group when it is destroyed. Its last call can then remain
    unfinished in the recorder, although it has completed, so no call of a destroyed group counts as pending.
    """

    def __init__(self) -> None:
        self._members: dict[str, list[int]] = {}
        """Global ranks by group name. Retained after ``destroy_process_group``."""
        self._backends: dict[str, set[str]] = {}
        """The names of each group's backends. A script that asks for ``nccl`` may get ``nccl2``."""
        self._unrecorded: set[str] = set()
        """The backends whose operations are missing in the recorder."""
        self._gloo_names: dict[str, str] = {}
        """The names of Gloo's groups by their key in ``position``, oldest group first."""
        self._named_keys: set[str] = set()
        """The keys that ``position`` had when those names were read."""
        self._next_naming_at = float("-inf")
        self._is_active = False
        """Whether ``torch.distributed`` is known to be loaded, so that its dump functions can be called."""
        self.is_communicating = False
        """Whether ``groups`` has last found an NCCL operation that a GPU has begun and not finished.

        Only the legacy backend records that, and only with ``TORCH_NCCL_ENABLE_TIMING``.
        """
        self._has_failed = False
        self._compiled_at = 0.0
        self._compile_until = float("inf")

    def counters(self) -> list[str]:
        """Return a list that changes with each collective, send or receive. Empty without a process group."""
        numbers = self._sequence_numbers()  # first, so that the statuses include these operations
        statuses = self._statuses()
        if self._has_failed or not self.is_initialized():
            return []
        self._find_unrecorded(numbers, {key.partition("/")[0] for key in statuses})
        counters = [*map(str, statuses.values()), *(str(number) for number in numbers.values() if number)]
        return counters and [*counters, str(self._last_compile_time())]

    def _sequence_numbers(self) -> dict[str, int]:
        """Return each group's own count of operations, which includes Gloo's sends and receives."""
        numbers = {}
        for group, name in _group_names().items():
            with suppress(AttributeError, RuntimeError):
                numbers[name] = group._get_sequence_number_for_group()
        return numbers

    def _find_unrecorded(self, numbers: dict[str, int], recorded: set[str]) -> None:
        unrecorded: set[str] = set()
        for name, backends in self._backends.items():
            if numbers.get(name, 0) >= RECORDED_AFTER and backends.isdisjoint(recorded):
                unrecorded |= backends
        self._unrecorded = unrecorded
        for backend in sorted(unrecorded):
            report_gap(
                f"PyTorch's flight recorder shows none of this job's {backend} operations. A deadlock in "
                "them may be found only by the hang timeout, and diagnosed only from stacks."
            )

    def _last_compile_time(self) -> float:
        """Return the last time at which ``torch.compile`` or Triton was seen compiling.

        This keeps a compilation from being mistaken for a hang, for up to ``COMPILATION_S_MAX`` seconds.
        """
        handler = getattr(sys.modules.get("torch._dynamo.callback"), "callback_handler", None)
        if handler is not None and not hasattr(handler, COMPILATIONS):
            report_gap("cannot tell when torch.compile runs, so a long compilation may look like a hang.")
        now = time.monotonic()
        if not (getattr(handler, COMPILATIONS, 0) or _is_triton_compiling()):
            self._compile_until = now + COMPILATION_S_MAX
        elif now < self._compile_until:
            self._compiled_at = now
        return self._compiled_at

    def _statuses(self, *, finds_groups: bool = True) -> dict[str, Any]:
        try:
            if finds_groups:  # takes time in proportion to the world size
                self._find_groups()
            # The first argument leaves out the individual collectives, which keeps this dump cheap.
            return {
                f"{backend}/{key}": group
                for backend, dump in self._dump_functions("_json").items()
                for key, group in json.loads(dump(False, False)).get("pg_status", {}).items()
            }
        except Exception as error:  # noqa: BLE001 - private API can change in any way
            self._disable(error)
            return {}

    def is_initialized(self) -> bool:
        """Whether the default process group exists."""
        c10d: Any = sys.modules.get("torch.distributed.distributed_c10d")
        return hasattr(c10d, "get_rank") and bool(c10d.is_initialized())

    def position(self, *, finds_groups: bool = True) -> dict[str, tuple[int, int]] | None:
        """Return each group's last enqueued and last completed sequence number, or None if unknown."""
        c10d = sys.modules.get("torch.distributed.distributed_c10d")
        self._is_active |= hasattr(c10d, "destroy_process_group")
        statuses = self._statuses(finds_groups=finds_groups)
        if self._has_failed:
            return None
        try:
            return {
                key: (int(group["last_enqueued_collective"]), int(group["last_completed_collective"]))
                for key, group in statuses.items()
            }
        except Exception as error:  # noqa: BLE001 - private API can change in any way
            self._disable(error)
            return None

    def has_pending_call(self) -> bool | None:
        """Return whether a collective is unfinished, or None if that is unknown."""
        if not (self.is_initialized() and (position := self.position(finds_groups=False))):
            return None
        unfinished = {key for key, (enqueued, completed) in position.items() if enqueued > completed}
        if unfinished and position.keys() != self._named_keys:
            if (began_at := time.monotonic()) < self._next_naming_at:
                return None
            self._named_keys = set(position)
            self._read_gloo_names()
            pause_s = (time.monotonic() - began_at) / NAMING_SHARE_MAX
            self._next_naming_at = max(self._next_naming_at, began_at - NAMING_WINDOW_S) + pause_s
        # A group that was destroyed and created again keeps its name but gets a new key.
        newest = {name: key for key, name in self._gloo_names.items()}
        destroyed = self._gloo_names.keys() - {newest.get(name) for name in _group_names().values()}
        return bool(unfinished - destroyed)

    def _read_gloo_names(self) -> None:
        """Only the individual collectives have both a group's key and its name. Can take 0.1 s."""
        try:
            if dump := self._dump_functions("_json").get("gloo"):
                for entry in json.loads(dump(True, False)).get("entries", ()):
                    if self._is_script_group(name := entry["process_group"][0]):
                        self._gloo_names[f"gloo/{entry['pg_id']}"] = name
        except Exception as error:  # noqa: BLE001 - private API can change in any way
            self._disable(error)

    def _is_script_group(self, name: str) -> bool:
        """ProcGuard's own process groups are unnamed."""
        return name in self._members or name.isdigit()

    def groups(self, *, with_stacks: bool = True) -> dict[str, Any] | None:
        """Return the member ranks and latest collectives of each process group, or None if unavailable.

        The member list is empty if the group was destroyed before its ranks could be looked up.
        """
        # Gloo may only have sent and received, which older releases do not record.
        if self.position() is None or self._unrecorded - {"gloo"}:
            return None
        import pickle  # noqa: TID251 - only the pickle dump has call stacks, and its data is trusted

        try:
            # Resolving call stacks imports torch._inductor.codecache, which takes seconds. Omit the stacks
            # unless that module is already loaded.
            with_stacks &= "torch._inductor.codecache" in sys.modules
            # The arguments are includeCollectives, includeStackTraces and onlyActive.
            with on_used_device():  # a dump may query the events of pending collectives
                dumps = [dump(True, with_stacks, False) for dump in self._dump_functions("").values()]
            traces = map(pickle.loads, dumps)
            entries: dict[str, list[Any]] = {}
            self.is_communicating = False
            for entry in (entry for trace in traces for entry in trace.get("entries", ())):
                is_started = not entry["retired"] and entry["state"] == "started"
                self.is_communicating |= is_started and _library(entry["profiling_name"]) == "nccl"
                if not entry["is_p2p"]:
                    entries.setdefault(entry["process_group"][0], []).append(entry)
            existing = set(_group_names().values())
            return {
                name: {
                    "members": self._members.get(name, []),
                    **_summarize(entries.get(name, []), is_destroyed=name not in existing),
                }
                for name in {**self._members, **entries}
                if self._is_script_group(name)
            } or None
        except Exception as error:  # noqa: BLE001 - private API can change in any way
            self._disable(error)
            return None

    def _find_groups(self) -> None:
        if self._has_failed or not self.is_initialized():
            return
        self._is_active = True
        if "0" in (os.environ.get(SIZE_VARIABLE), os.environ.get(OLD_SIZE_VARIABLE)):
            raise LookupError("its buffer size is set to 0")
        if not self._dump_functions("_json"):
            raise LookupError("this version of PyTorch does not provide it")
        world = sys.modules["torch.distributed.distributed_c10d"]._world
        names = dict(world.pg_names)
        ranks = dict(world.pg_group_ranks)
        self._members.update({name: sorted(ranks[group]) for group, name in names.items() if group in ranks})
        for group, name in names.items():
            with suppress(AttributeError, RuntimeError):  # a group written in Python has no backends
                self._backends[name] = {group._get_backend(device).name() for device in group._device_types}

    def _dump_functions(self, suffix: str) -> dict[str, Callable[..., bytes]]:
        """Return the function that dumps each backend's buffer."""
        if self._has_failed or not self._is_active:
            return {}
        native = sys.modules["torch._C._distributed_c10d"]
        functions = {
            backend: getattr(native, name + suffix)
            for backend, name in DUMP_FUNCTIONS.items()
            if hasattr(native, name + suffix)
        }
        if "gloo" in functions and _takes_backend(functions["gloo"]):
            # The default backend is always read, because its groups may be gone before they were seen.
            for backend in sorted({"nccl2"}.union(*self._backends.values()) - functions.keys()):
                functions[backend] = partial(functions["gloo"], backend=backend)
        return functions

    def _disable(self, error: Exception) -> None:
        self._has_failed = True
        if causes.is_device_fault(str(error)):  # the script's next CUDA call reports it
            return
        if causes.is_unrelated_to_value(error) and not isinstance(error, (AttributeError, KeyError)):
            parts.DIAGNOSIS.record(error)  # unlike those, it is no sign of a change in PyTorch
        report_gap(
            f"cannot read PyTorch's flight recorder ({error}). Hang detection now requires "
            "report_progress(), and diagnosis uses only stacks."
        )


def _is_triton_compiling() -> bool:
    """Search all threads, because autograd runs a GPU's backward pass in one of its own."""
    if "triton" not in sys.modules:
        return False
    threads = stacks.current_frames()
    del threads[threading.get_ident()]  # it would form a reference cycle
    codes = (frame.f_code for innermost in threads.values() for frame, _ in stacks.walk(innermost))
    return any(
        code.co_name == function and code.co_filename.endswith(file)
        for code in codes
        for file, function in TRITON_COMPILATION
    )


@cache
def _takes_backend(dump: Callable[..., bytes]) -> bool:
    try:
        dump(False, backend="gloo")
    except TypeError:
        return False
    return True


def _summarize(entries: list[Any], *, is_destroyed: bool) -> dict[str, Any]:
    """Return one group's ``last`` and ``calls``, as ``agent.hangs.evidence.Group`` defines them."""
    if not entries:
        return {"last": 0, "calls": []}
    # A group that was destroyed and created again keeps its name but gets a new ID.
    entries = [entry for entry in entries if entry["pg_id"] == entries[-1]["pg_id"]]
    seen: set[str] = set()
    calls: dict[int, dict[str, Any]] = {}
    for entry in entries:
        backend, _, name = entry["profiling_name"].rpartition(":")
        inputs = zip(entry["input_dtypes"], entry["input_sizes"])  # noqa: B905 - workers may run Python 3.9
        tensors = ", ".join(f"{dtype}{list(sizes)}" for dtype, sizes in inputs)
        calls[entry["collective_seq_id"]] = {
            "number": entry["collective_seq_id"],
            "backend": _library(backend),
            "name": name,
            "tensors": tensors,
            "is_pending": not (is_destroyed or entry["retired"] or entry["state"] == "completed"),
            "is_unusual": bool(seen) and name + tensors not in seen,
            "stack": entry.get("frames", []),
        }
        seen.add(name + tensors)
    ordered = [calls[number] for number in sorted(calls)]  # the backends of a group can share one sequence
    at = next((index for index, call in enumerate(ordered) if call["is_pending"]), len(ordered) - 1)
    window = ordered[max(0, at - WINDOW_BEFORE) : at + WINDOW_AFTER]
    for call in window:
        call["stack"] = [[f["filename"], f["line"], f["name"]] for f in reversed(call["stack"][:FRAMES_MAX])]
    return {"last": ordered[-1]["number"], "calls": window}
