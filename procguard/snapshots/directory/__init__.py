"""Manages a checkpoint directory: staging, atomic publication, verification and retention.

A checkpoint has one *part* per rank: a data file of *chunks* (tensor slices), and an index file that lists
them. Each part is written to a staging directory, by its rank or by that rank's launcher. The writer that
finds all parts there publishes the checkpoint atomically (see ``layouts``), so writers never communicate.
"""

from __future__ import annotations

from procguard.snapshots.directory.publishing import CheckpointDirectory
from procguard.snapshots.directory.reading import Parts
from procguard.snapshots.directory.staging import ReadChunk

__all__ = ["CheckpointDirectory", "Parts", "ReadChunk"]
