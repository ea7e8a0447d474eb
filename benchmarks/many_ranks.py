"""The bookkeeping of one sharded checkpoint, with 8 and with 1,024 ranks.

The ranks are simulated. Each has an index with the entries of Llama 70B under FSDP2 and AdamW, but one number
per shard, and their data files are links to one file. Staging, waiting, committing and reading are the real
code. The figures are CPU time, memory and counts, so they do not include the latency of a file system.
"""

from __future__ import annotations

import multiprocessing
import os
import resource
import threading
import time
from collections.abc import Callable
from concurrent.futures import ProcessPoolExecutor
from contextlib import ExitStack, suppress
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any
from unittest.mock import Mock, patch

import click
import msgspec
from msgspec.structs import replace

from benchmarks.report import Case, Target, new_report
from procguard.snapshots.dcp_files import data_file
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Chunk, Part
from procguard.snapshots.layouts import STAGING
from procguard.snapshots.summaries import encode_index
from procguard.snapshots.writing import Write, free_space

STEP, SNAPSHOT = 1, "session-1"
FEW_RANKS, POLLS, RESUMES = 8, 10, 5


def part_of(rank: int, ranks: int, parameters: int) -> Part:
    """Each parameter has three sharded tensors, and a step counter on every rank."""
    state: list[Any] = ["dict"]
    chunks: list[Chunk] = []
    for number in range(parameters):
        name = f"model.layers.{number}.self_attn.q_proj.weight"
        for key in (f"model.{name}", f"optimizer.state.{name}.exp_avg", f"optimizer.state.{name}.exp_avg_sq"):
            state += key, ["tensor", key, 0, "float32", [ranks, 1], [0]]
            chunks.append(Chunk(key, 0, "float32", (rank, 0), (1, 1), 4 * len(chunks), 4))
        key = f"optimizer.state.{name}.step"
        state += key, ["tensor", key, rank, "float32", [], None]
        chunks.append(Chunk(key, rank, "float32", (), (), 4 * len(chunks), 4))
    return Part(SNAPSHOT, STEP, rank, ranks, "0", True, state, tuple(chunks))


def first_rank_operations(path: Path, ranks: int, parameters: int) -> int:
    """Count the file operations with which rank 0 stages its part and polls, while all others are writing."""
    directory, part = CheckpointDirectory(path), part_of(0, ranks, parameters)
    callers: list[int] = []

    def counted(function: Callable[..., Any]) -> Callable[..., Any]:
        def call(*arguments: Any, **options: Any) -> Any:
            callers.append(threading.get_ident())
            return function(*arguments, **options)

        return call

    (path / STAGING).mkdir()
    with ExitStack() as stack:
        for rank in range(1, ranks):
            (file := path / STAGING / f"{STEP}-{SNAPSHOT}.{rank}.other-host.tmp").touch()
            stack.callback(file.unlink)
        functions: list[tuple[Any, str]] = [
            (os, name) for name in ("listdir", "scandir", "open", "utime", "fsync")
        ]
        functions += [(Path, name) for name in ("stat", "mkdir", "replace", "unlink")]
        for owner, name in functions:
            stack.enter_context(patch.object(owner, name, counted(getattr(owner, name))))
        free_space(directory, part, is_only_write=True)
        write = Write(directory, STEP, keep=1)
        write.write(part, lambda _: [bytes(4)])
        with suppress(InterruptedError):
            write.await_others(600, Mock(side_effect=[None] * (POLLS - 1) + [InterruptedError]))
        return callers.count(threading.get_ident())


def stage_other_ranks(path: Path, ranks: int, parameters: int) -> None:
    staged = path / STAGING / f"{STEP}-{SNAPSHOT}"
    first = msgspec.json.decode((staged / "procguard-0.json").read_bytes(), type=Part)
    for rank in range(1, ranks):
        part = part_of(rank, ranks, parameters)
        pairs = zip(first.chunks, part.chunks, strict=True)
        chunks = tuple(replace(stored, group=own.group, offsets=own.offsets) for stored, own in pairs)
        os.link(staged / data_file(0), staged / data_file(rank))
        (staged / f"procguard-{rank}.json").write_bytes(encode_index(replace(part, chunks=chunks)))


def commit(path: Path, ranks: int) -> tuple[float, float]:
    began = time.process_time()
    assert CheckpointDirectory(path).publish(part_of(0, ranks, 0), keep=1)
    return time.process_time() - began, peak_mib()


def complete(path: Path) -> tuple[float, float]:
    began = time.process_time()
    CheckpointDirectory(path).complete(STEP, lambda *_: None)
    return time.process_time() - began, peak_mib()


def resume(path: Path, ranks: int) -> tuple[float, int]:
    """Return the CPU seconds and the files that one rank needs to read its shards into DTensors."""
    import torch
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.tensor import DTensor, Shard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    from procguard.adapters.torch.checkpointing.reader import Reader

    directory, rank, times = CheckpointDirectory(path), ranks // 2, []
    torch.distributed.init_process_group("fake", rank=rank, world_size=ranks, store=FakeStore())
    shard = DTensor.from_local(torch.ones(1, 1), init_device_mesh("cpu", (ranks,)), [Shard(0)])
    model = Mock(parameter_at=lambda _: shard, parameters={})
    for _ in range(RESUMES):
        with ExitStack() as files, patch.object(os, "open", wraps=os.open) as opens:
            began = time.process_time()
            reader = Reader.of_checkpoint(directory, STEP, rank, ranks, files)
            reader.read((), dict.fromkeys(reader.skeleton, shard), model)
            times.append(time.process_time() - began)
    assert not shard.to_local().any()
    return min(times), opens.call_count


def peak_mib() -> float:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024


def in_new_process(function: Callable[..., Any], *arguments: Any) -> Any:
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(function, *arguments).result()


def measure(ranks: int, parameters: int) -> dict[str, tuple[float, str]]:
    with TemporaryDirectory() as name:
        path = Path(name)
        operations = first_rank_operations(path, ranks, parameters)
        stage_other_ranks(path, ranks, parameters)
        commit_s, commit_mib = in_new_process(commit, path, ranks)
        resume_s, files = in_new_process(resume, path, ranks)
        complete_s, complete_mib = in_new_process(complete, path)
    return {
        "commit: CPU time": (commit_s, "s"),
        "commit: peak memory": (commit_mib, "MiB"),
        "resume of a rank: CPU time": (resume_s, "s"),
        "resume of a rank: opened files": (files, "files"),
        "write of a rank: file operations": (operations, "calls"),
        "deferred DCP metadata: CPU time": (complete_s, "s"),
        "deferred DCP metadata: peak memory": (complete_mib, "MiB"),
    }


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--ranks", default=1024, show_default=True, help="Number of ranks to compare with 8.")
@click.option(
    "--parameters", default=725, show_default=True, help="Parameters, with four chunks per rank each."
)
def main(*, as_json: bool, ranks: int, parameters: int) -> None:
    """Measure how the cost of a checkpoint grows with the number of ranks."""
    report, few, many = new_report("many_ranks"), measure(FEW_RANKS, parameters), measure(ranks, parameters)
    for size, results in ((FEW_RANKS, few), (ranks, many)):
        report.cases += [Case.of(name, size, [value], unit=unit) for name, (value, unit) in results.items()]
    report.targets += [
        Target.at_most(f"CPU seconds to commit {ranks} ranks", 10, many["commit: CPU time"][0]),
        Target.at_most(f"MiB to commit {ranks} ranks", 500, many["commit: peak memory"][0]),
    ]
    report.targets += [
        Target.at_most(f"{name}, relative to {FEW_RANKS} ranks", 2, many[name][0] / few[name][0])
        for name in many
        if "of a rank" in name
    ]
    report.show(as_json)


if __name__ == "__main__":
    main()
