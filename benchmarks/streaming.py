"""One epoch over local Parquet shards with loader workers and a kill, at one and at ten times the data."""

from __future__ import annotations

import json
import os
import signal
import tempfile
import time
from collections import Counter
from pathlib import Path

import click
import datasets  # type: ignore[import-untyped, import-not-found, unused-ignore]
import numpy as np
import psutil
import torch
import torch._dynamo  # the optimizer imports it, which would otherwise happen in each process
from pyarrow import parquet, table  # type: ignore[import-untyped, import-not-found, unused-ignore]
from torch.utils.data import DataLoader

from benchmarks.fleet import lighthouse
from benchmarks.forked import Forked
from benchmarks.report import Case, Target, new_report
from procguard.adapters.torch import prepare

REPLICAS, WORKERS, BATCH_SIZE, GLOBAL_BATCH_SIZE = 2, 2, 64, 256
SHARDS, ROW_BYTES, ROW_GROUP, SHUFFLE_BUFFER = 8, 8192, 128, 100
SCALES = (1, 10)
MEMORY_RATIO = 1.1
SAMPLE_EVERY_STEPS = 2
LONG_HEARTBEAT_TIMEOUTS = ("--heartbeat-timeout-ms", "20000", "--thread-heartbeat-timeout-ms", "20000")


def write_shards(directory: Path, shards: int, rows: int) -> None:
    random = np.random.default_rng(0)
    for shard in range(shards):
        columns = {
            "id": range(shard * rows, (shard + 1) * rows),
            "text": [random.bytes(ROW_BYTES) for _ in range(rows)],
        }
        parquet.write_table(table(columns), directory / f"{shard:04}.parquet", ROW_GROUP)


def private_mib() -> float:
    """Return the memory of this process and its children that is not shared with other processes."""
    process = psutil.Process()
    return float(sum(each.memory_full_info().uss for each in (process, *process.children()))) / 2**20


def train(directory: Path, address: str, replica: int, kill_step: int) -> None:
    torch.set_num_threads(1)
    files = sorted(map(str, directory.glob("*.parquet")))
    stream = datasets.IterableDataset.from_parquet(files, cache_dir=str(directory / f"cache-{replica}"))
    linear = torch.nn.Linear(1, 1)
    manager, model, optimizer, loader = prepare(
        linear,
        torch.optim.SGD(linear.parameters(), 0.0),
        DataLoader(stream, BATCH_SIZE, num_workers=WORKERS),
        global_batch_size=GLOBAL_BATCH_SIZE,
        shuffle_buffer=SHUFFLE_BUFFER,
        lighthouse_addr=address,
        job_id=directory.name,
        replica_id=str(replica),
    )
    (directory / f"joined-{replica}").touch()
    while len(list(directory.glob("joined-*"))) < REPLICAS:
        time.sleep(0.01)
    with (directory / f"{replica}.jsonl").open("w", buffering=1) as log:
        while loader.epoch < 1:
            optimizer.zero_grad()
            batches, samples = loader.micro_batches(), list[int]()
            for batch in batches:
                if replica and manager.current_step() >= kill_step:
                    os.kill(os.getpid(), signal.SIGKILL)
                (model(batch["id"][:, None].float()).mean() / len(batches)).backward()
                samples += batch["id"].tolist() if batches.weight else []  # placeholders have no weight
            step, replicas = manager.current_step(), manager.num_participants()
            if optimizer.step():
                mib = 0 if step % SAMPLE_EVERY_STEPS else private_mib()
                print(
                    json.dumps({"step": step, "replicas": replicas, "samples": samples, "mib": mib}), file=log
                )
    manager.shutdown()


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option(
    "--rows", type=click.IntRange(ROW_GROUP), default=1024, show_default=True, help="Rows per shard."
)
def main(*, as_json: bool, rows: int) -> None:
    """Check that a stream commits each sample once, in memory that does not depend on its size."""
    rows -= rows % (GLOBAL_BATCH_SIZE // SHARDS)  # so that the epoch ends at a step boundary
    report, peaks, errors = new_report("streaming"), [], 0
    with lighthouse(*LONG_HEARTBEAT_TIMEOUTS) as address:
        for scale in SCALES:
            size = scale * SHARDS * rows
            with tempfile.TemporaryDirectory() as name, Forked() as forked:
                directory = Path(name)
                forked.start(write_shards, directory, scale * SHARDS, rows)
                forked.wait()
                for replica in range(REPLICAS):
                    forked.start(train, directory, address, replica, size // GLOBAL_BATCH_SIZE // 3)
                forked.wait()
                survivor, victim = (
                    [json.loads(line) for line in (directory / f"{replica}.jsonl").read_text().splitlines()]
                    for replica in range(REPLICAS)
                )
            shared = {each["step"] for each in survivor if each["replicas"] == REPLICAS}
            steps = survivor + [each for each in victim if each["step"] in shared]
            counts = Counter(sample for each in steps for sample in each["samples"])
            errors += sum(counts[sample] != 1 for sample in range(size))
            peaks.append(max(each["mib"] for each in survivor))
            note = (
                f"{size} samples, {size * ROW_BYTES >> 20} MiB, {len(shared)} of {len(survivor)} steps shared"
            )
            report.cases.append(Case.of(f"peak memory, {scale}x data", REPLICAS, peaks[-1:], note, "MiB USS"))
    report.targets += [
        Target.at_most("the number of samples lost or repeated", 0, errors),
        Target.at_most(
            "peak memory with ten times the data relative to the smaller run",
            MEMORY_RATIO,
            peaks[1] / peaks[0],
        ),
    ]
    report.show(as_json)


if __name__ == "__main__":
    main()
