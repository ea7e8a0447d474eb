"""Runs the release check: every test that CI leaves out, other environments, the fuzzers and nemesis.

Each part takes under 30 minutes on two cores. Only the generated trainings, the fuzzers and nemesis draw new
seeds.
"""

from __future__ import annotations

import argparse
import random
import shlex
import subprocess
import sys
import time

import pytest

from procguard.system.kernel_calls import sched_getaffinity

TEST_PATHS = {
    "one-world": ["tests/adapters/torch/one_world", "tests/adapters/auto", "tests/no_harm"],
    "rehearsal": ["tests/rehearsal"],
    "loop-table": ["tests/adapters/table"],
    "adapters": ["tests/adapters"],
    "launcher": ["tests/agent", "tests/hook", "tests/snapshots"],
    "compatibility": ["tests/compatibility", "tests/docs"],
    "chaos": ["tests/chaos", "tests/slurm"],
    "rest": ["tests"],
}
"""A test belongs to the first part that contains its file, so the last part leaves none out."""
PARTS = (
    *TEST_PATHS,
    "py311",
    "cuda",
    "cuda-legacy",
    "gpu-tiny",
    "newest",
    "environments",
    "generated",
    "fuzz",
    "nemesis",
)
NEMESIS_MODES = ([], ["--checkpoints"], ["--nodes"], ["--bucket"], ["--overlap"], ["--one-world"])
NEMESIS_SEEDS = range(1, 10_000)
PYTHON = (sys.executable, "-m")
CUDA_TIERS = {"cuda": "release", "cuda-legacy": "all"}
"""CI runs the other tiers only with the newest PyTorch."""


def paths_of(part):
    """Return the arguments with which pytest collects the files of a part."""
    ignored = []
    for name, paths in TEST_PATHS.items():
        if name == part:
            return [*paths, *ignored]
        ignored += [f"--ignore={path}" for path in paths]
    raise KeyError(part)


def commands(part, seed, workers):
    if part in TEST_PATHS:
        tests = *PYTHON, "pytest", "-q", "--tier=release", "--require-dependencies", *paths_of(part)
        yield *tests, "-m", "not alone", f"-n{workers}", "--dist=worksteal"
        yield *tests, "-m", "alone"
    elif part == "py311":
        tests = ".venv-py311/bin/python", "-m", "pytest", "-q", "--tier=release", "--require-dependencies"
        yield *tests, "--py311", "-m", "not alone", "-n2"
        yield *tests, "--py311", "-m", "alone"
    elif part in CUDA_TIERS:
        tests = f".venv-{part}/bin/python", "-m", "tests.cuda", "-q", f"--tier={CUDA_TIERS[part]}"
        yield *tests, "-m", "not alone", "-n2"
        yield *tests, "-m", "alone"
    elif part == "gpu-tiny":
        yield *PYTHON, "tests.gpu", "--tiny"
    elif part == "newest":
        yield "make", "test-newest"
    elif part == "environments":
        yield "env", "CI=true", *PYTHON, "tests.environments"
        yield *PYTHON, "tests.environments.transformers_versions"
    elif part == "generated":
        for front_end in ("checkpointer", "lightning", "transformers"):
            yield (
                *PYTHON,
                "tests.adapters.torch.one_world.generated",
                front_end,
                f"--seed={seed}",
                "--examples=1000",
            )
    elif part == "fuzz":
        yield *PYTHON, "stress.fuzz.codec", f"--seed={seed}"
        yield *PYTHON, "stress.fuzz.live", f"--seed={seed}"
        yield *PYTHON, "benchmarks.soak"
    else:
        generator = random.Random(seed)
        for mode in NEMESIS_MODES:
            yield *PYTHON, "stress.nemesis", *mode, "--seed", *map(str, generator.sample(NEMESIS_SEEDS, 2))


def passes(command):
    print(shlex.join(command), flush=True)
    status = subprocess.call(command)
    return status == 0 or (command[-1] == "alone" and status == pytest.ExitCode.NO_TESTS_COLLECTED)


def main(arguments=None):
    parser = argparse.ArgumentParser(prog="python -m tests.release_check", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"{', '.join(PARTS)} (default: all)")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6), help="default: a new one")
    parser.add_argument("--workers", type=int, default=len(sched_getaffinity()) + 2, help="of pytest")
    options = parser.parse_args(arguments)
    if unknown := [part for part in options.parts if part not in PARTS]:
        parser.error(f"{unknown[0]!r} is not a part. Choose from {', '.join(PARTS)}.")
    summary = []
    has_failed = False
    for part in options.parts or PARTS:
        began_at = time.monotonic()
        failed = [command for command in commands(part, options.seed, options.workers) if not passes(command)]
        minutes = (time.monotonic() - began_at) / 60
        summary.append(f"{part}: {'failed' if failed else 'passed'} after {minutes:.1f} minutes")
        summary += [f"  {shlex.join(command)}" for command in failed]
        has_failed |= bool(failed)
    print(f"Release check with SEED={options.seed}", *summary, sep="\n")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
