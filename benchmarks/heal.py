"""Throughput and peak memory of healing, with a state of NumPy arrays or tensors over loopback HTTP.

The source and the receiver are separate processes. Each reports its peak memory (``VmHWM``) minus its memory
before it had a state, so the ratio to the state size is 1.0 if it makes no copy. The baseline sends the same
bytes over plain TCP into one buffer. If torchft is installed, its transport is measured too, configured as
its Manager does. All variants take turns.

In two more cases, a new replica joins a job of ``heal_rank`` whose first replica keeps training. The extra
memory of each is its peak minus what the first replica used between steps, before the new one started.
"""

from __future__ import annotations

import importlib.util
import json
import sys
import time
import warnings
from collections.abc import Sequence
from datetime import timedelta
from http.server import BaseHTTPRequestHandler
from typing import Any

import click
import numpy as np

from benchmarks import floors
from benchmarks.crowd import emit
from benchmarks.fleet import HelperProcesses, lighthouse
from benchmarks.report import Case, Report, Target, median, new_report
from procguard.client.healing.transport import HTTPTransport

GIGABYTE = 10**9
MEBIBYTE = 1 << 20
LAYERS = 64
STEP = 7
TIMEOUT = timedelta(seconds=60)
MEMBERS = 2
"""One source and one receiver."""
SUM_EVERY = 1 << 10
FLOAT_BYTES = 4
MEMORY_RATIO_MAX = 1.3
"""The peak memory allowed on either side, relative to the state size."""
MIN_RATIO_TO_BASELINE, MIN_RATIO_TO_TORCHFT = 1.0, 1.1
NUMPY, TENSORS, TORCHFT = "numpy", "tensors", "torchft"
DENSE, LORA = JOBS = "dense", "lora"
JOB_STATE_FRACTION = 0.375
"""The size of a job's state relative to ``--mib``. A job also needs gradients, and time for its steps."""
EXTRA_COPIES_MAX = 1.2
LORA_SENT_COPIES_MAX = 0.2
"""Both fetches together. The adapters and their optimizer state are about 5% of the state."""


def state_of(size_bytes: int, tensors: bool = False) -> dict[str, Any]:
    """Return a state of random weights, so that nothing compresses and no memory page is shared."""
    each = max(1, size_bytes // LAYERS // FLOAT_BYTES)
    if tensors:
        import torch

        generator = torch.Generator().manual_seed(7)
        return {
            "step": STEP,
            "weights": {f"layer{n}": torch.rand(each, generator=generator) for n in range(LAYERS)},
        }
    rng = np.random.default_rng(7)
    layers = {f"layer{n}": rng.random(each, dtype=np.float32) for n in range(LAYERS)}
    return {"step": STEP, "weights": layers}


def transport_of(kind: str) -> Any:
    """Return ProcGuard's transport, or torchft's as its Manager configures it."""
    if kind == TORCHFT:
        from torchft.checkpointing.http_transport import HTTPTransport as TorchftTransport

        # Silence torchft's request log and its warning about read-only buffers.
        BaseHTTPRequestHandler.log_message = lambda *arguments: None  # type: ignore[method-assign]
        warnings.filterwarnings("ignore", message="The given buffer is not writable")
        return TorchftTransport(TIMEOUT, num_chunks=0)
    return HTTPTransport(TIMEOUT, host="127.0.0.1")


def warm_up(kind: str) -> None:
    """Import the libraries first, so that their memory does not count toward the state."""
    state = state_of(MEBIBYTE, tensors=kind != NUMPY)
    checksum(state)


def memory_bytes(field: str) -> int:
    """Return this process's current (``VmRSS``) or peak (``VmHWM``) memory."""
    with open("/proc/self/status") as status:
        line = next(line for line in status if line.startswith(field))
    return int(line.split()[1]) * 1024


def serve(size_bytes: int, kind: str) -> None:
    """Run the source: publish the state for each line on stdin, and print the peak memory at the end."""
    warm_up(kind)
    transport = transport_of(kind)
    empty = memory_bytes("VmRSS")
    state = state_of(size_bytes, tensors=kind != NUMPY)
    emit(bytes=sum(layer.nbytes for layer in state["weights"].values()), sum=checksum(state))
    for _ in sys.stdin:
        metadata = transport.metadata()
        transport.send_checkpoint([1], STEP, state, TIMEOUT)
        emit(metadata=metadata)
    transport.shutdown()
    emit(peak_bytes=memory_bytes("VmHWM") - empty)


def fetch(kind: str) -> None:
    """Run the receiver: fetch and discard the state that each line on stdin points to."""
    warm_up(kind)
    transport = transport_of(kind)
    empty = memory_bytes("VmRSS")
    for line in sys.stdin:
        started_at = time.monotonic()
        state = transport.recv_checkpoint(0, json.loads(line)["metadata"], STEP, TIMEOUT)
        took_s = time.monotonic() - started_at
        emit(took_s=took_s, sum=checksum(state))
        del state
    transport.shutdown()
    emit(peak_bytes=memory_bytes("VmHWM") - empty)


def checksum(state: dict[str, Any]) -> float:
    """Return a sampled sum of the weights, to verify that a fast transfer was also correct."""
    layers = [np.asarray(layer) for layer in state["weights"].values()]
    return float(sum(layer[::SUM_EVERY].sum(dtype=np.float64) for layer in layers))


class Pair:
    """A source and its receivers, for one kind of state and transport."""

    def __init__(self, helpers: HelperProcesses, kind: str, size_bytes: int) -> None:
        self.kind = kind
        self._source = helpers.start("benchmarks.heal", "--serve", str(size_bytes), "--kind", kind)
        self._served = self._source.receive()
        self._helpers = helpers
        self._times: list[float] = []
        self._fetchers_peak_bytes = 0

    def heal(self) -> None:
        """Time one transfer. The receiver is a new process with untouched memory, as after a restart."""
        fetcher = self._helpers.start("benchmarks.heal", "--fetch", "--kind", self.kind)
        healed = fetcher.request(metadata=self._source.request()["metadata"])
        if healed["sum"] != self._served["sum"]:
            raise RuntimeError("the fetched state differs from the served state")
        self._times.append(healed["took_s"])
        self._fetchers_peak_bytes = max(self._fetchers_peak_bytes, fetcher.finish()["peak_bytes"])

    def report(self, report: Report) -> float:
        """Add the cases to the report, and return the median rate in GB/s."""
        state_bytes, suffix = self._served["bytes"], f", {self.kind}"
        rates = rates_gb_per_s(state_bytes, self._times)
        note = f"{state_bytes / MEBIBYTE:.0f} MiB"
        report.cases.append(Case.of(f"heal{suffix}", MEMBERS, rates, note, "GB/s"))
        peaks = {"source": self._source.finish()["peak_bytes"], "fetcher": self._fetchers_peak_bytes}
        for name, peak in peaks.items():
            memory = f"most memory, {name}{suffix}"
            report.cases.append(Case.of(memory, MEMBERS, [peak / MEBIBYTE], unit="MiB RSS"))
            if self.kind != TORCHFT:
                label = f"peak memory of the {name} relative to the state size ({self.kind})"
                report.targets.append(Target.at_most(label, MEMORY_RATIO_MAX, peak / state_bytes))
        return median(rates)


def heal(report: Report, size_bytes: int, rounds: int, kinds: Sequence[str]) -> None:
    """Time ``rounds`` transfers of each kind, alternating with the baseline, and report them."""
    floor_s = []
    with HelperProcesses() as helpers:
        pairs = [Pair(helpers, kind, size_bytes) for kind in kinds]
        for _ in range(rounds):
            floor_s += floors.tcp_transfers_s(size_bytes, 1)
            for pair in pairs:
                pair.heal()
        floor = rates_gb_per_s(size_bytes, floor_s)
        report.cases.append(Case.of("floor: bare TCP", MEMBERS, floor, f"{size_bytes >> 20} MiB", "GB/s"))
        medians = {pair.kind: pair.report(report) for pair in pairs}
    for kind in [kind for kind in medians if kind != TORCHFT]:
        ratio = medians[kind] / median(floor)
        report.targets.append(
            Target.at_least(
                f"healing throughput relative to plain TCP ({kind})", MIN_RATIO_TO_BASELINE, ratio
            )
        )
    if {TENSORS, TORCHFT} <= medians.keys():
        ratio = medians[TENSORS] / medians[TORCHFT]
        report.targets.append(
            Target.at_least("healing throughput relative to torchft", MIN_RATIO_TO_TORCHFT, ratio)
        )


def join_job(report: Report, size_bytes: int, kind: str) -> None:
    """Let a replica join a running job, and report both sides' extra memory and the bytes sent."""
    with lighthouse() as address, HelperProcesses() as helpers:
        first = helpers.start("benchmarks.heal_rank", address, "0", kind, str(size_bytes))
        before = first.receive()
        second = helpers.start("benchmarks.heal_rank", address, "1", kind, str(size_bytes))
        results = {"receiver": second.receive(), "sender": first.receive()}
    state_bytes = before["state_bytes"]
    note = f"{state_bytes / MEBIBYTE:.0f} MiB"
    for side, result in results.items():
        copies = (result["peak_bytes"] - before["steady_bytes"]) / state_bytes
        report.cases.append(Case.of(f"extra memory, {side}, {kind}", MEMBERS, [copies], note, "copies"))
        label = f"extra copies of the state on the {side} of a heal ({kind})"
        report.targets.append(Target.at_most(label, EXTRA_COPIES_MAX, copies))
    sent_bytes, longest_s = results["receiver"]["received_bytes"], max(results["sender"]["step_s"])
    report.cases.append(Case.of(f"sent, {kind}", MEMBERS, [sent_bytes / MEBIBYTE], f"of {note}", "MiB"))
    report.cases.append(Case.of(f"longest step of the sender, {kind}", MEMBERS, [longest_s * 1000], note))
    if kind == LORA:
        label = "copies of the state sent to a replica that has the frozen weights"
        report.targets.append(Target.at_most(label, LORA_SENT_COPIES_MAX, sent_bytes / state_bytes))


def installed_kinds() -> list[str]:
    needs = {NUMPY: "numpy", TENSORS: "torch", TORCHFT: "torchft", DENSE: "torch", LORA: "torch"}
    return [kind for kind, package in needs.items() if importlib.util.find_spec(package)]


def rates_gb_per_s(size_bytes: int, times_s: Sequence[float]) -> list[float]:
    return [size_bytes / GIGABYTE / took_s for took_s in times_s]


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--mib", default=1024, show_default=True, help="Size of the state in MiB.")
@click.option("--rounds", default=5, show_default=True, help="Transfers per kind.")
@click.option(
    "--kind",
    "kinds",
    type=click.Choice([NUMPY, TENSORS, TORCHFT, *JOBS]),
    multiple=True,
    help="Kind to measure; may be repeated.  [default: all that are installed]",
)
@click.option("--serve", "served_bytes", type=int, hidden=True)
@click.option("--fetch", "fetches", is_flag=True, hidden=True)
def main(
    *, as_json: bool, mib: int, rounds: int, kinds: Sequence[str], served_bytes: int | None, fetches: bool
) -> None:
    """Measure the throughput and peak memory of healing."""
    if served_bytes is not None:
        serve(served_bytes, kinds[0])
    elif fetches:
        fetch(kinds[0])
    else:
        report = new_report("heal")
        kinds = kinds or installed_kinds()
        if transports := [kind for kind in kinds if kind not in JOBS]:
            heal(report, mib * MEBIBYTE, rounds, transports)
        for kind in [kind for kind in kinds if kind in JOBS]:
            join_job(report, int(mib * MEBIBYTE * JOB_STATE_FRACTION), kind)
        report.show(as_json)


if __name__ == "__main__":
    main()
