"""The torchrun options that are delegated to torch: log layouts and NUMA binding."""

from __future__ import annotations

from collections.abc import Sequence
from importlib import import_module
from inspect import signature
from typing import Any

from procguard.agent.workers.logs import DefaultLogsSpecs, Std
from procguard.errors import UsageError


def logs_specs(name: str, options: DefaultLogsSpecs) -> Any:
    """Instantiate the ``LogsSpecs`` class from the ``torchrun.logs_specs`` entry point called ``name``."""
    from importlib.metadata import entry_points

    found = entry_points(group="torchrun.logs_specs")
    if name not in found.names:
        raise UsageError(
            f"--logs-specs: no torchrun.logs_specs entry point is named {name!r}. Install its package."
        )
    std = import_from_torch("--logs-specs", "distributed.elastic.multiprocessing", "Std")

    def convert(streams: Any) -> Any:
        return std(int(streams)) if isinstance(streams, Std) else {r: convert(s) for r, s in streams.items()}

    return found[name].load()(
        log_dir=options.log_dir,
        redirects=convert(options.redirects),
        tee=convert(options.tee),
        local_ranks_filter=options.local_ranks_filter,
    )


def numa_options(mode: str) -> Any:
    affinity = import_from_torch("--numa-binding", "numa.binding", "AffinityMode")(mode)
    return import_from_torch("--numa-binding", "numa.binding", "NumaOptions")(affinity_mode=affinity)


def bind_numa(command: Sequence[str], gpu: int, options: Any) -> list[str]:
    """Wrap a command so that it runs on the CPUs closest to its GPU."""
    wrap = import_from_torch("--numa-binding", "numa.binding", "_maybe_wrap_command_args_with_numa_binding")
    # Newer releases of PyTorch have renamed this argument.
    keyword = "gpu_index" if "gpu_index" in signature(wrap).parameters else "device_index"
    try:
        return list(wrap(tuple(command), numa_options=options, **{keyword: gpu}))
    except (AssertionError, OSError, RuntimeError, ValueError) as error:
        raise UsageError(
            f"--numa-binding: cannot bind the worker of GPU {gpu} ({error}). It requires a GPU and numactl."
        ) from error


def import_from_torch(option: str, module: str, name: str) -> Any:
    try:
        return getattr(import_module(f"torch.{module}"), name)
    except (ImportError, AttributeError) as error:
        raise UsageError(
            f"{option} requires torch.{module}.{name} ({error}). Install or upgrade PyTorch."
        ) from None
