"""``make example``: run ``finetune.py`` under torchrun, and under ProcGuard with a kill. Compare the weights.

Both jobs use the CPU, whose kernels are deterministic. Unknown options are passed to ``finetune.py``.
"""

from __future__ import annotations

import argparse
import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import psutil

SCRIPT = Path(__file__).with_name("finetune.py")
TORCHRUN = "torchrun --nproc-per-node 2 --standalone"
# Without --warm-restart, the standby gives way to training, and may not be ready in a job this short.
PROCGUARD = "procguard-run --nproc-per-node 2 --checkpoint-dir run1 --auto-prepare --warm-restart"
KILL_AT_LOSS = 7
"""The script logs its loss ten times."""
SHOWN = ("procguard-run: step", "procguard-run: Finished", "The job is", "Resumed", "Held-out")


def kill_rank_1(launcher_pid: int) -> None:
    for process in psutil.Process(launcher_pid).children(recursive=True):
        with suppress(psutil.NoSuchProcess):
            if SCRIPT.name in process.cmdline() and process.environ().get("RANK") == "1":
                print(f"$ kill -9 {process.pid}", flush=True)
                process.kill()
                return
    sys.exit("Rank 1 exited before it could be killed. Raise --steps.")


def train(launcher: str, arguments: Sequence[str], parent: Path, kill_at_loss: int | None = None) -> str:
    """Run a new job, print its main lines, and return the SHA-256 of its weights file."""
    command = [*launcher.split(), SCRIPT.name, *arguments]
    directory = parent / command[0]
    shutil.rmtree(directory, ignore_errors=True)  # a job would resume from an earlier run
    directory.mkdir(parents=True)
    shutil.copy(SCRIPT, directory)
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    variables = os.environ | {"PATH": path, "CUDA_VISIBLE_DEVICES": ""}

    print("$", *command, flush=True)
    job = subprocess.Popen(
        command, cwd=directory, env=variables, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True
    )
    losses, log_path = 0, directory / "console.log"
    with job, log_path.open("w", buffering=1) as log:
        for line in job.stdout or ():
            log.write(line)
            if line.startswith(SHOWN):
                print(line.replace(f"{Path.cwd()}/", ""), end="", flush=True)
            if "{'loss'" in line:
                losses += 1
                if losses == kill_at_loss:
                    kill_rank_1(job.pid)
    if job.returncode:
        sys.exit(
            f"{log_path.read_text()[-3000:]}\n{command[0]} exited with {job.returncode}. See {log_path}."
        )
    if kill_at_loss and losses < kill_at_loss:
        sys.exit(f"The job finished before the kill, after only {losses} logged losses. Raise --steps.")
    (weights,) = directory.glob("*/model.safetensors")
    return hashlib.sha256(weights.read_bytes()).hexdigest()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--directory", type=Path, default="build/example", help="Where the jobs run.")
    options, arguments = parser.parse_known_args()
    expected = train(TORCHRUN, arguments, options.directory)
    actual = train(PROCGUARD, arguments, options.directory, KILL_AT_LOSS)
    if actual != expected:
        sys.exit(f"The weights differ: SHA-256 {expected} under torchrun, and {actual} under ProcGuard.")
    print(f"The weights are identical: both files have SHA-256 {actual[:16]}.")


if __name__ == "__main__":
    main()
