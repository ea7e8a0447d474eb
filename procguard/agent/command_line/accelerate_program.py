"""A program that runs ``accelerate launch`` up to the point where that would start the workers.

Its arguments are the configuration file, and the file for its result as JSON. It runs in the workers'
interpreter, which may not have ProcGuard.
"""

from __future__ import annotations

import json
import os
import sys
from importlib import import_module
from typing import Any

UNSUPPORTED_TYPES = ("XLA", "MEGATRON_LM")
LAUNCHER_VARIABLES = ("MASTER_ADDR", "MASTER_PORT")


def translate(path: str) -> dict[str, Any]:
    """Return the fields of ``accelerate_config.Translation``."""
    launch = import_module("accelerate.commands.launch")
    try:
        config = launch.load_config_from_file(path)
    except AttributeError:
        raise ValueError("it is not a mapping of settings") from None
    if config.mixed_precision is False:
        raise ValueError("YAML reads `mixed_precision: no` as false, so it needs quotes around 'no'")
    if config.compute_environment != "LOCAL_MACHINE":
        raise ValueError(f"compute_environment {config.compute_environment.value} is not supported")
    if config.distributed_type in UNSUPPORTED_TYPES:
        raise ValueError(f"distributed_type {config.distributed_type.value} is not supported")
    variables = _worker_variables(launch, path)
    deepspeed_file = variables.get("ACCELERATE_DEEPSPEED_CONFIG_FILE", "none")
    if deepspeed_file.endswith(".json") and not os.path.isfile(deepspeed_file):
        raise ValueError(f"its deepspeed_config_file {deepspeed_file!r} does not exist")
    if config.distributed_type == "NO":  # Accelerate then starts one process, whatever the file specifies
        return {"variables": variables, "is_distributed": False}
    return {
        "variables": variables,
        "num_processes": config.num_processes,
        "num_machines": config.num_machines,
        "machine_rank": config.machine_rank,
        "main_process_ip": config.main_process_ip,
        "main_process_port": config.main_process_port,
        "rdzv_backend": config.rdzv_backend,
    }


def _worker_variables(launch: Any, path: str) -> dict[str, str]:
    """Return the environment variables that Accelerate would add for its workers.

    It starts them through either ``simple_launcher`` or torchrun's ``run``, so both are replaced with
    functions that only record the environment.
    """
    found: dict[str, str] = {}

    def record_simple_launch(arguments: Any, *_: Any, **__: Any) -> None:
        arguments.mpirun_hostfile = None
        _, environment = launch.prepare_simple_launcher_cmd_env(arguments)
        found.update(environment)

    launch.simple_launcher = record_simple_launch
    vars(import_module("torch.distributed.run"))["run"] = lambda *_, **__: found.update(os.environ)
    vars(import_module("accelerate.utils.launch"))["is_port_in_use"] = lambda *_, **__: False
    # With several machines, Accelerate would contact them. The workers' settings do not depend on that.
    sys.argv[1:] = ["--config_file", path, "--num_machines", "1", "--num_processes", "1", "script"]
    launch.launch_command(launch.launch_command_parser().parse_args())
    if not found:
        raise ValueError("this version of Accelerate starts its workers in an unknown way")
    return {
        name: value
        for name, value in found.items()
        if os.environ.get(name) != value and name not in LAUNCHER_VARIABLES
    }


def main() -> None:
    path, output = sys.argv[1:]
    here = os.path.dirname(os.path.realpath(__file__))
    sys.path[:] = [entry for entry in sys.path if entry != here]  # its modules would shadow installed ones
    try:
        result = translate(path)
    except ImportError as error:
        result = {"error": f"{str(error).rstrip('.')}. Install it for {sys.executable}"}
    except Exception as error:  # noqa: BLE001 - Accelerate reports a bad file with many types
        result = {
            "error": f"{str(error).rstrip('.')}. Correct the file, or create one with `accelerate config`"
        }
    with open(output, "w", encoding="utf-8") as file:
        json.dump(result, file, default=str)


if __name__ == "__main__":
    main()
