"""Runs a seeded sample of the chaos tests and of the nemesis jobs within a time budget.

The seed fixes the order, and the budget decides how far the run gets. Nothing is interrupted: each phase
stops starting work early enough for the last test to end. This module is also the pytest plugin that samples.
"""

from __future__ import annotations

import argparse
import os
import random
import shlex
import subprocess
import sys
import time

import pytest

TORCHFT = "tests/test_torchft_own.py"
"""Runs alone, because torchft's tests wait only 0.1 s for a replica."""
CHAOS_SHARE, TORCHFT_SHARE = 0.35, 0.025
"""The parts of the budget during which these tests may start."""
NEMESIS_UNTIL = 0.8
"""No nemesis job starts after this part of the budget, except for one batch of each kind."""
NEMESIS_SEEDS = range(1, 10_000)
DEADLINE = pytest.StashKey[float]()


def pytest_addoption(parser):
    parser.addoption("--sample-seed", type=int, default=0, help="Shuffle the tests with this seed.")
    parser.addoption("--sample-seconds", type=float, default=60, help="Skip the tests left after this time.")


@pytest.hookimpl(trylast=True)
def pytest_collection_modifyitems(config, items):
    random.Random(config.option.sample_seed).shuffle(items)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item):
    if DEADLINE not in item.config.stash:
        item.config.stash[DEADLINE] = time.monotonic() + item.config.option.sample_seconds
    elif time.monotonic() > item.config.stash[DEADLINE]:
        pytest.skip("not in the sample")


def commands(seed, budget_s, pytest_arguments, elapsed_s):
    """Yield the arguments of each ``python -m`` command, after the previous one has ended."""
    sample = "pytest", "-q", "-m", "chaos", "-p", "tests.release_check", f"--sample-seed={seed}"
    yield *sample, f"--sample-seconds={CHAOS_SHARE * budget_s:g}", f"--ignore={TORCHFT}", *pytest_arguments
    yield *sample, f"--sample-seconds={TORCHFT_SHARE * budget_s:g}", TORCHFT
    generator = random.Random(seed)

    def nemesis(*options):
        return "nemesis", *options, "--seed", *map(str, generator.sample(NEMESIS_SEEDS, 2))

    yield nemesis("--checkpoints")
    yield nemesis("--overlap")
    yield nemesis("--one-world")
    yield nemesis()
    while elapsed_s() < NEMESIS_UNTIL * budget_s:
        yield nemesis()


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.release_check",
        description=__doc__,
        epilog="Other arguments go to pytest.",
        allow_abbrev=False,
    )
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a random one")
    parser.add_argument("--minutes", type=float, default=20, help="the budget (default: %(default)s)")
    options, pytest_arguments = parser.parse_known_args()
    if not options.minutes > 0:
        parser.error(f"--minutes must be a positive number, got {options.minutes}.")
    print(f"Release check with SEED={options.seed}", flush=True)
    start, failed = time.monotonic(), []
    environ = os.environ | {"TEST_SEED": str(options.seed)}
    for words in commands(
        options.seed, 60 * options.minutes, pytest_arguments, lambda: time.monotonic() - start
    ):
        line = f"TEST_SEED={options.seed} python -m {shlex.join(words)}"
        print(line, flush=True)
        if (status := subprocess.call([sys.executable, "-m", *words], env=environ)) != 0:
            failed.append(line)
        if words[0] == "nemesis" and status == 2:  # This machine cannot run it.
            break
    outcome, minutes = "failed" if failed else "passed", (time.monotonic() - start) / 60
    print(
        f"Release check with SEED={options.seed} {outcome} after {minutes:.1f} minutes", *failed, sep="\n  "
    )
    return int(bool(failed))


if __name__ == "__main__":
    sys.exit(main())
