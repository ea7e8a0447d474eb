"""Runs torchft's lighthouse, and torchft members that send heartbeats without a trainer.

They load only torchft's Rust extension, because the package imports torch, which takes seconds and 200 MiB.
"""

from __future__ import annotations

import importlib.util
import json
import os
import re
import sys
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from datetime import timedelta
from random import Random
from typing import NamedTuple
from urllib.request import urlopen

import click
import psutil

from benchmarks.fleet import HelperProcesses, Lighthouse
from benchmarks.torchft_server import compiled_part, stderr_silenced
from procguard.system.open_files import raise_limit
from procguard.transport.zmq.lighthouse_transport import OPEN_FILES_MAX

IS_INSTALLED = importlib.util.find_spec("torchft") is not None
JOIN_TIMEOUT_MS, QUORUM_TICK_MS, HEARTBEAT_TIMEOUT_MS = 60_000, 100, 5_000
"""The defaults of the command ``torchft_lighthouse``."""
HEARTBEAT_INTERVAL = timedelta(milliseconds=100)
"""The default of torchft's Manager."""
TIMEOUT = timedelta(seconds=60)
SAMPLES, SAMPLE_INTERVAL_S_MAX = 40, 0.15
SEEN = re.compile(r"seen (\S+)s ago")


@contextmanager
def torchft_lighthouse(
    min_replicas: int = 1,
    *,
    join_timeout_ms: int = JOIN_TIMEOUT_MS,
    heartbeat_timeout_ms: int = HEARTBEAT_TIMEOUT_MS,
    as_shipped: bool = False,
) -> Iterator[Lighthouse]:
    """Run torchft's lighthouse.

    Args:
        as_shipped: Import the whole package, as the ``torchft_lighthouse`` command does.
    """
    settings = [
        str(setting) for setting in (min_replicas, join_timeout_ms, QUORUM_TICK_MS, heartbeat_timeout_ms)
    ]
    with HelperProcesses() as helpers:
        served = helpers.start(
            "benchmarks.torchft_server", *settings, *(["--as-shipped"] if as_shipped else [])
        )
        yield Lighthouse(served.receive()["address"], psutil.Process(served.pid))


class HeartbeatStats(NamedTuple):
    """The heartbeat statistics of torchft's lighthouse."""

    members: int
    per_s: float
    """The total rate of all members."""


def heartbeat_stats(address: str, samples: int = SAMPLES) -> HeartbeatStats:
    """Estimate the heartbeat rate from the status page. The mean heartbeat age is half the interval.

    A single sample may hit a pause or a burst, so the page is read many times, at random intervals.
    """
    ages_s: list[float] = []
    random = Random(samples)
    for _ in range(samples):
        time.sleep(random.uniform(0, SAMPLE_INTERVAL_S_MAX))
        with urlopen(f"http://{address}/status", timeout=TIMEOUT.total_seconds()) as page:
            ages_s += [float(age) for age in SEEN.findall(page.read().decode())]
    members = len(ages_s) // samples
    return HeartbeatStats(members, rate_per_s(ages_s) / samples)


def rate_per_s(ages_s: Sequence[float]) -> float:
    return len(ages_s) / (2 * sum(ages_s) / len(ages_s)) if ages_s else 0.0


@click.group()
def main() -> None:
    """Run torchft components for benchmarks."""
    raise_limit(OPEN_FILES_MAX)


@main.command()
@click.argument("address")
@click.argument("count", type=int)
def beat(address: str, count: int) -> None:
    """Run COUNT torchft manager servers, each sending heartbeats over its own connection."""
    server = compiled_part().ManagerServer
    with stderr_silenced():
        servers = [
            server(
                replica_id=f"m{n:05d}",
                lighthouse_addr=f"http://{address}",
                hostname="127.0.0.1",
                bind="127.0.0.1:0",
                store_addr="",
                world_size=1,
                heartbeat_interval=HEARTBEAT_INTERVAL,
                connect_timeout=TIMEOUT,
                quorum_retries=0,
            )
            for n in range(count)
        ]
        print(json.dumps({"ready": len(servers)}), flush=True)
        sys.stdin.read()
        os._exit(0)  # shutting them down one by one is slow


if __name__ == "__main__":
    main()
