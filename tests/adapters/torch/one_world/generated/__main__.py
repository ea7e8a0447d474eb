"""Compares many generated trainings with the plain framework, and prints the examples that differ."""

from __future__ import annotations

import argparse
import gc
import itertools
import logging
import multiprocessing
import sys
import traceback
from collections import Counter
from contextlib import suppress
from importlib import import_module

import torch

from tests.adapters.torch.one_world.generated.comparison import FRONT_ENDS, Rejected, compare, draw

COLLECT_EVERY = 50
"""A run collects only its own garbage, so what the traceback of a crash has kept alive would pile up."""


def failure_of(front_end, example):
    try:
        compare(front_end, example)
    except Rejected:
        raise
    except Exception as error:  # noqa: BLE001  # the search continues with the next example
        return "".join(
            traceback.format_exception(error, limit=0 if type(error) is AssertionError and error.args else -4)
        )
    return ""


def shrunk(front_end, example):
    """Return the example without the choices that its failure does not need."""
    for name in list(example):
        smaller = {key: value for key, value in example.items() if key != name}
        with suppress(Rejected):
            if failure_of(front_end, smaller):
                example = smaller
    return example


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("front_end", choices=FRONT_ENDS)
    parser.add_argument("--seed", type=int, default=0, help="that of the first example; the others count up")
    parser.add_argument(
        "--examples", type=int, default=500, help="not counting those that the framework rejects"
    )
    parser.add_argument("--shrink", action="store_true", help="reduce each failing example")
    options = parser.parse_args()
    front_end = import_module(f"{__package__}.with_{options.front_end}")
    # From Python 3.14 on, each of the loaders' many workers would otherwise import the framework again.
    multiprocessing.set_forkserver_preload([front_end.__name__])
    torch.set_num_threads(1)
    for name in ("lightning.pytorch", "lightning.fabric", "transformers"):
        logging.getLogger(name).handlers = [logging.NullHandler()]
    counts = Counter(passed=0, failed=0, rejected=0)
    for seed in itertools.count(options.seed):
        if seed % COLLECT_EVERY == 0:
            gc.collect()
        example = draw(front_end, seed)
        try:
            failure = failure_of(front_end, example)
        except Rejected:
            counts["rejected"] += 1
            continue
        counts["failed" if failure else "passed"] += 1
        if failure:
            print(
                f"Seed {seed}: {shrunk(front_end, example) if options.shrink else example}\n{failure}",
                flush=True,
            )
        if counts["passed"] + counts["failed"] >= options.examples:
            break
    print(", ".join(f"{count} {outcome}" for outcome, count in counts.items()))
    return 1 if counts["failed"] else 0


if __name__ == "__main__":
    sys.exit(main())
