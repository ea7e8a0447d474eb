"""How quickly torchrun on ProcGuard's rendezvous backend detects a lost node and forms the next round.

Two agents each run one worker that all-reduces continuously. Each round removes the older agent, which hosts
the workers' store, and starts a replacement. Rounds alternate between SIGKILL of the agent and its worker, as
in a machine failure, and SIGTERM, as from a scheduler.
"""

from __future__ import annotations

import os
import queue
import signal
import subprocess
import sys
import threading
import time
from contextlib import suppress

import click
import psutil

from benchmarks.fleet import lighthouse
from benchmarks.report import Case, Target, new_report

CANCELED, FORMED = "told", "formed"  # also the case labels in saved reports
"""The events that an agent prints: its round was canceled, and it has joined the next one."""
SCRIPT = """
import torch
import torch.distributed as dist

dist.init_process_group("gloo")
total = torch.ones(1)
dist.all_reduce(total)
print(f"works {int(total)}", flush=True)
while True:
    dist.all_reduce(total)
"""
WORKER_S = 300.0
"""The time allowed for a worker to import torch, even on a loaded machine."""
SETTLE_S = 0.5
CANCELED_TARGET_MS, FORMED_TARGET_MS = 100, 500
SIGTERM_EVERY = 2
"""One round in this many uses SIGTERM. The others use SIGKILL."""


class Agent:
    """The torchrun agent of one node."""

    def __init__(self, lighthouse: str) -> None:
        flags = ["--rdzv-backend=procguard", f"--rdzv-endpoint={lighthouse}", "--rdzv-id=benchmark"]
        flags += ["--nnodes=1:2", "--max-restarts=1000", "--rdzv-conf=last_call_timeout=600"]
        command = [sys.executable, "-m", "benchmarks.torchrun_node", *flags, "--no-python", sys.executable]
        self.process = subprocess.Popen(
            [*command, "-uc", SCRIPT],
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
            env={**os.environ, "OMP_NUM_THREADS": "1"},
        )
        self._lines: queue.Queue[str] = queue.Queue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        assert self.process.stdout is not None
        for line in self.process.stdout:
            self._lines.put(line)

    def next(self, word: str) -> str:
        """Wait for the next output line that begins with ``word``, and return the rest of it."""
        while True:
            first, _, rest = self._lines.get(timeout=WORKER_S).partition(" ")
            if first == word:
                return rest.strip()

    def await_world_size(self, nodes: int) -> None:
        while self.next("works") != str(nodes):
            pass

    def end(self, number: signal.Signals) -> float:
        """Signal the agent, and with SIGKILL its worker too. Return the monotonic time of the signal."""
        workers = [
            child for child in psutil.Process(self.process.pid).children() if "init_process" in _line(child)
        ]
        at = time.monotonic()
        self.process.send_signal(number)
        for worker in workers if number is signal.SIGKILL else ():
            worker.kill()
        return at

    def close(self) -> None:
        """Kill the agent and its descendants. It is suspended first, so that it starts no other worker."""
        agent = psutil.Process(self.process.pid)
        agent.suspend()
        for process in (*agent.children(recursive=True), agent):
            with suppress(psutil.NoSuchProcess):
                process.kill()


def _line(process: psutil.Process) -> str:
    with suppress(psutil.Error):
        return " ".join(process.cmdline())
    return ""


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option(
    "--rounds", type=click.IntRange(1), default=20, show_default=True, help="Number of node losses."
)
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
def main(*, rounds: int, as_json: bool) -> None:
    """Measure how quickly torchrun's agents detect a lost node and form the next round."""
    report = new_report("torchrun")
    found: dict[tuple[str, signal.Signals], list[float]] = {}
    with lighthouse() as address:
        nodes = [Agent(address), Agent(address)]
        try:
            for number in range(rounds):
                for node in nodes:
                    node.await_world_size(2)
                time.sleep(SETTLE_S)
                by = signal.SIGTERM if number % SIGTERM_EVERY == SIGTERM_EVERY - 1 else signal.SIGKILL
                ended_at = nodes[0].end(by)
                for word in (CANCELED, FORMED):
                    found.setdefault((word, by), []).append(1000 * (float(nodes[1].next(word)) - ended_at))
                nodes = [nodes[1], Agent(address)]
        finally:
            for node in nodes:
                with suppress(psutil.Error):
                    node.close()
    for (word, by), values in found.items():
        report.cases.append(Case.of(f"{by.name}: {word}", 2, values))
    for word, goal, bound in (
        (CANCELED, "to detect a lost node", CANCELED_TARGET_MS),
        (FORMED, "to form the next round", FORMED_TARGET_MS),
    ):
        values = [value for (each, _), some in found.items() if each == word for value in some]
        report.targets.append(Target.at_most(f"the longest time in ms {goal}", bound, max(values)))
    report.show(as_json)


if __name__ == "__main__":
    main()
