"""Like ``built_in``, in the bucket of ``--bucket``. The injector can pause its uploads."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from typing import Any

import torch

from procguard.adapters.torch.checkpointing.snapshotter import Snapshotter
from procguard.snapshots.directory import CheckpointDirectory, ReadChunk
from procguard.snapshots.format import Chunk, Part
from stress.nemesis.bucket.job import BALLAST_BYTES, URL
from stress.nemesis.plan import Feature
from stress.nemesis.scripts.built_in import BuiltIn
from stress.nemesis.worker import Worker

CHECKPOINT_EVERY = 8


class InBucket(BuiltIn):
    """A trainer whose state is large enough for a multipart upload."""

    def options(self) -> dict[str, Any]:
        self.ballast = torch.ones(BALLAST_BYTES, dtype=torch.uint8)
        directory = URL if Feature.MASTER_ADDR in self.features else None
        return super().options() | {"checkpoint_dir": directory, "checkpoint_every": CHECKPOINT_EVERY}


def pause_uploads(worker: Worker) -> None:
    """While ``Directory.pause`` exists, uploads stop after their first part and report that."""
    stage, pause = CheckpointDirectory.stage, worker.directory.pause

    def pausing_stage(directory: CheckpointDirectory, part: Part, read: ReadChunk) -> None:
        def pieces(chunk: Chunk) -> Iterator[bytes | memoryview]:
            yield from read(chunk)
            if chunk.length == BALLAST_BYTES and pause.exists():
                (report := pause.with_suffix(f".{part.step}-{worker.replica}-{part.rank}")).touch()
                while report.exists() and pause.exists():
                    time.sleep(0.01)

        stage(directory, part, pieces)

    setattr(CheckpointDirectory, "stage", pausing_stage)  # noqa: B010


def make_every_replica_write() -> None:
    """Disable the election of a writer, so that replicas race."""
    vote = Snapshotter.vote

    def vote_as_writer(snapshotter: Snapshotter, step: int | None, **options: Any) -> None:
        vote(snapshotter, step, **options | {"is_writer": True})

    setattr(Snapshotter, "vote", vote_as_writer)  # noqa: B010


if __name__ == "__main__":
    own = Worker(sys.argv[1])
    pause_uploads(own)
    if "race" in own.plan.faults:
        make_every_replica_write()
    sys.exit(InBucket(own).run())
