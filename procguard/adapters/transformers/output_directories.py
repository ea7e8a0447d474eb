"""Detects replicas whose ``output_dir`` differs, for example because its name has a timestamp.

Normally, one replica writes Trainer's checkpoints for all. If the directories differ, each must write its
own. ``JobTotals`` sums a hash of the directory over the replicas in every step. If they all have the same
directory, that sum is the hash times their number.
"""

from __future__ import annotations

import os
import zlib


class OutputDirectories:
    """Compares this replica's directory with those of its peers.

    Attributes:
        differ: whether a replica has had another directory in any step.
    """

    def __init__(self, own: str) -> None:
        self.own_hash = zlib.crc32(os.fsencode(own)) % (1 << 16)
        self.differ = False

    def compare(self, hash_sum: float, replicas: float) -> None:
        """Check the sum of ``own_hash`` over the ``replicas`` that have contributed to a step."""
        if round(hash_sum) != round(replicas) * self.own_hash:
            self.differ = True
