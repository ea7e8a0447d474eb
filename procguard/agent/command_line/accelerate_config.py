"""``--accelerate-config``: turns a file of ``accelerate launch`` into options and environment variables."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated

import msgspec

from procguard.agent.command_line import accelerate_program
from procguard.agent.command_line.options import CommandLine, with_defaults
from procguard.agent.command_line.values import RawValue
from procguard.agent.workers.environment import OMP_THREADS_VARIABLE, PLAIN_PROCESS_VARIABLE
from procguard.errors import UsageError
from procguard.hook.joining import ACCELERATE_CONFIG_VARIABLE
from procguard.system.decoding import resolved

OPTION = "--accelerate-config"
TIMEOUT_S = 600.0
"""Importing PyTorch from a busy network file system can take minutes."""
DEFAULT_PORT = 29500
FILE_MIB_MAX = 1


class Translation(msgspec.Struct):
    """The result of ``accelerate_program``. The fields after ``variables`` are those of the file."""

    error: str = ""
    is_distributed: bool = True
    variables: dict[str, str] = {}
    num_processes: int | None = 1
    num_machines: Annotated[int, msgspec.Meta(ge=1)] = 1
    machine_rank: int | None = 0
    main_process_ip: str | None = None
    main_process_port: int | None = None
    rdzv_backend: str | None = None


def apply(line: CommandLine, environment: Mapping[str, str]) -> tuple[CommandLine, dict[str, str]]:
    """Return the command line with the file's defaults, and the workers' additional environment variables."""
    if (name := line.options["accelerate_config"]) is None:
        return line, {}
    path = os.path.abspath(os.path.expanduser(name))
    try:
        translation = _translate(path, environment)
        defaults = option_defaults(line, translation)
    except UsageError as error:
        raise UsageError(f"{OPTION} {name!r}: {error}.") from None
    line = with_defaults(line, {dest: RawValue(OPTION, str(value)) for dest, value in defaults.items()})
    variables = translation.variables | {ACCELERATE_CONFIG_VARIABLE: path}
    if line.options["nproc_per_node"] != 1:
        variables.pop(OMP_THREADS_VARIABLE, None)  # Accelerate has chosen it for a single process
    elif not (translation.is_distributed or line.options["replicas"] or max(line.options["nnodes"]) > 1):
        # As under ``accelerate launch``, the worker gets no rank variables, so it does not use DDP.
        variables[PLAIN_PROCESS_VARIABLE] = "1"
    return line, variables


def option_defaults(line: CommandLine, file: Translation) -> dict[str, int | str]:
    """Return the values that the file implies for the launcher's options."""
    defaults: dict[str, int | str] = {}
    nodes = max(line.options["nnodes"]) if "nnodes" in line.given else file.num_machines
    if line.options["standalone"]:
        nodes = 1
    if nodes > 1 and file.num_machines > 1:
        defaults = {"nnodes": nodes, **_meeting_point(line, file)}
    if "nproc_per_node" in line.given:
        return defaults
    if file.num_processes is None or file.num_processes < 1:
        raise UsageError("it has no positive num_processes. Add that, or pass --nproc-per-node")
    # num_processes counts the whole job, while --nproc-per-node is per node and replica.
    shares = file.num_machines * max(1, (line.options["replicas"] or 1) // nodes)
    if file.num_processes % shares:
        raise UsageError(
            f"its {file.num_processes} processes cannot be divided among {shares} machines or replicas. "
            "Pass --nproc-per-node"
        )
    return defaults | {"nproc_per_node": file.num_processes // shares}


def _meeting_point(line: CommandLine, file: Translation) -> dict[str, int | str]:
    """Use the file's address only if the command gives the nodes no other way to find each other."""
    rank = file.machine_rank or 0
    port = file.main_process_port or DEFAULT_PORT
    if "master_addr" in line.given:
        return {"node_rank": rank, "master_port": port}
    if line.given & {"checkpoint_dir", "rdzv_endpoint"}:
        return {}
    if not file.main_process_ip:
        raise UsageError(
            f"it has {file.num_machines} machines, but no main_process_ip. Add that, or pass --checkpoint-dir"
        )
    if file.rdzv_backend == "c10d" and not line.options["replicas"]:
        return {"rdzv_backend": "c10d", "rdzv_endpoint": f"{file.main_process_ip}:{port}"}
    return {"node_rank": rank, "master_addr": file.main_process_ip, "master_port": port}


def _translate(path: str, environment: Mapping[str, str]) -> Translation:
    """Run Accelerate in a subprocess, because it imports PyTorch and may initialize CUDA."""
    if not os.path.isfile(path):
        raise UsageError("no such file. Check the path, or create the file with `accelerate config`")
    if (size := os.path.getsize(path)) > FILE_MIB_MAX << 20:
        raise UsageError(f"it has {size} bytes, and the limit is {FILE_MIB_MAX} MiB. Check the path")
    python = environment.get("PYTHON_EXEC", sys.executable)
    try:
        with TemporaryDirectory() as directory:
            output = Path(directory, "translation.json")
            subprocess.run(
                [python, accelerate_program.__file__, path, output],
                env=environment,
                stdin=subprocess.DEVNULL,
                capture_output=True,
                timeout=TIMEOUT_S,
                check=True,
            )
            translation: Translation = msgspec.json.decode(
                output.read_bytes(), type=resolved(Translation), strict=False
            )
    except subprocess.CalledProcessError as error:
        last_line = error.stderr.decode(errors="replace").strip().rpartition("\n")[2]
        raise UsageError(
            f"Accelerate exited with {error.returncode} ({last_line}). Check that `accelerate launch` works"
        ) from None
    except (OSError, subprocess.TimeoutExpired) as error:
        raise UsageError(f"cannot run Accelerate: {error}. Check PYTHON_EXEC and TMPDIR") from None
    except msgspec.ValidationError as error:
        raise UsageError(f"{error}. Correct the file") from None
    if translation.error:
        raise UsageError(translation.error)
    return translation
