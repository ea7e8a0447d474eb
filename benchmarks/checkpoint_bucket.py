"""Time and memory of writing a snapshot to MinIO on loopback, compared with a plain multipart upload.

The snapshot has the shape of an AdamW state, and takes the path of every checkpoint: from its slot in memory
to the commit, with checksums and rotation. The baseline is the faster of obstore's default upload and one
with ProcGuard's part size. Each sample has its own process, and the methods take turns.
"""

from __future__ import annotations

import json
import mmap
import os
import random
import subprocess
import sys
import tempfile
import time
from array import array
from contextlib import closing
from pathlib import Path
from uuid import uuid4

import click
from msgspec.structs import replace

from benchmarks.report import MEDIAN_SAMPLES, Case, Report, Target, median, new_report
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Chunk, Job, Part
from procguard.snapshots.slots import DATA_START, Index, Slot
from procguard.snapshots.storage.bucket import part_plan
from procguard.snapshots.storage.locations import locate
from stress.nemesis.bucket import minio

CHECKPOINT, PLAIN, TUNED = "checkpoint", "plain multipart upload", "multipart upload with large parts"
TENSOR_BYTES, DEADLINE_S = 16_000_000, 1800


def fill(slot: Slot, megabytes: int) -> int:
    """Seal a snapshot of which a third is the model. Returns its size."""
    block = array("f", (random.gauss(0, 1) for _ in range(TENSOR_BYTES // 400))).tobytes() * 100
    size, chunks = megabytes * 10**6, list[Chunk]()
    groups: dict[str, list[object]] = {"model": ["dict"], "optimizer": ["dict"]}
    for number, start in enumerate(range(0, size, TENSOR_BYTES)):
        group, length = "optimizer" if number % 3 else "model", min(TENSOR_BYTES, size - start)
        key = f"{group}.{number}"
        chunks.append(Chunk(key, 0, "float32", (0,), (length // 4,), DATA_START + start, length))
        groups[group] += str(number), ["tensor", key, 0, "float32", [length // 4], None]
        os.pwrite(slot.descriptor, block[:length], DATA_START + start)
    state, job = ["dict", *(item for pair in groups.items() for item in pair)], Job("benchmark", ("here",))
    part = Part("", 0, 0, 1, "0", True, state, tuple(chunks), job)
    slot.seal(Index(part, (0,), job, 1), DATA_START + size)
    return size


def sample(method: str, descriptor: int, size: int, step: int) -> tuple[float, float]:
    """Return the seconds that one write takes, and the MiB that it adds to the peak memory."""
    from obstore.store import S3Store

    held, data = Slot(descriptor).read_sealed(), memoryview(b"")
    assert held is not None
    if method != CHECKPOINT:
        pages = mmap.mmap(descriptor, DATA_START + size, mmap.MAP_SHARED | mmap.MAP_POPULATE)
        data = memoryview(pages)[DATA_START:]
    before, began = _mebibytes("VmRSS"), time.perf_counter()
    if method == CHECKPOINT:
        part = replace(held.metadata.part, step=step, snapshot=uuid4().hex)
        if not CheckpointDirectory(locate(f"s3://{minio.BUCKET}/run"), part.job).write(part, held.read, 1):
            raise click.ClickException("the checkpoint was not published")
    else:
        part_bytes, concurrency = part_plan(size) if method == TUNED else (5 << 20, 12)
        store = S3Store(minio.BUCKET, client_options={"allow_http": True})
        store.put("plain", data, use_multipart=True, chunk_size=part_bytes, max_concurrency=concurrency)
    return time.perf_counter() - began, _mebibytes("VmHWM") - before


def _mebibytes(field: str) -> float:
    return int(Path("/proc/self/status").read_text("utf-8").partition(f"{field}:")[2].split()[0]) / 1024


def add_bucket(report: Report, megabytes: int, writes: int) -> None:
    if problem := minio.missing():
        raise click.ClickException(problem)
    samples: dict[str, list[list[float]]] = {PLAIN: [], TUNED: [], CHECKPOINT: []}
    program = f"import json, sys, {__spec__.name} as b; print(json.dumps(b.sample(*json.loads(sys.argv[1]))))"
    inherited = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    with tempfile.TemporaryDirectory() as name, closing(Slot()) as slot:
        size, server = fill(slot, megabytes), minio.Minio(Path(name))
        try:
            server.start()
            for step in range(1, writes + 1):
                for method, results in samples.items():
                    ran = subprocess.run(
                        [sys.executable, "-c", program, json.dumps([method, slot.descriptor, size, step])],
                        env=inherited | server.environment,
                        pass_fds=[slot.descriptor],
                        stdout=subprocess.PIPE,
                        check=True,
                        timeout=DEADLINE_S,
                    )
                    results.append(json.loads(ran.stdout))
        finally:
            server.kill()
    seconds = {method: [each[0] for each in results] for method, results in samples.items()}
    memory = [each[1] for each in samples[CHECKPOINT]]
    for method, values in seconds.items():
        report.cases.append(Case.of(f"MinIO, {method}: time", 1, values, f"{megabytes} MB", unit="s"))
    report.cases.append(Case.of(f"MinIO, {CHECKPOINT}: added memory", 1, memory, unit="MiB"))
    ratio = median(seconds[CHECKPOINT]) / min(median(seconds[PLAIN]), median(seconds[TUNED]))
    report.targets.append(Target.at_most("write time in MinIO relative to a multipart upload", 1.3, ratio))
    report.targets.append(Target.at_most("MiB of memory added by a write to MinIO", 256, max(memory)))


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--megabytes", type=click.IntRange(1), default=1000, help="Size of the state.")
@click.option("--writes", type=click.IntRange(1), default=MEDIAN_SAMPLES, help="Samples per method.")
def main(as_json: bool, megabytes: int, writes: int) -> None:
    """Compare a checkpoint in MinIO with a plain multipart upload."""
    report = new_report("checkpoint_bucket")
    add_bucket(report, megabytes, writes)
    report.show(as_json)


if __name__ == "__main__":
    main()
