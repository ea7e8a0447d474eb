"""The pauses and the memory of the Trainer script under each tool."""

from __future__ import annotations

from functools import partial

from benchmarks.one_world.peers.pauses import measure_pauses

measure = partial(measure_pauses, "trainer")
