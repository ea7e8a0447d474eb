"""Tests ProcGuard on one or more real GPUs, with this interpreter's packages. It downloads nothing.

Exits with 1 if a scenario has failed or has not run, and with 2 if the suite cannot start.
"""

from __future__ import annotations

import argparse
import fnmatch
import os
import signal
import sys
import tempfile
from pathlib import Path

from tests.cuda import emulator
from tests.gpu import machine

DEADLINE_S = 450
"""With the start and the archive, a run ends within eight minutes."""
TINY_DEADLINE_S = 3600
CORES_PER_JOB = 4 / 3


def create_parser():
    parser = argparse.ArgumentParser(prog="python -m tests.gpu", description=__doc__)
    parser.add_argument("patterns", nargs="*", metavar="NAME", help="scenarios, such as graph or 'ddp-*'")
    parser.add_argument("--list", action="store_true", help="print the names of the scenarios, and exit")
    parser.add_argument("--tiny", action="store_true", help="run the tiny form, on CPUs")
    parser.add_argument("--emulated", action="store_true", help="run the tiny form on the CUDA emulator")
    parser.add_argument(
        "--jobs", type=int, help="scenarios that run concurrently (default: three per four cores)"
    )
    parser.add_argument(
        "--deadline",
        type=float,
        metavar="SECONDS",
        help=f"stop all scenarios after this time (default: {DEADLINE_S}, or {TINY_DEADLINE_S} if tiny)",
    )
    parser.add_argument(
        "--archive",
        type=Path,
        default=Path("build/gpu-suite.tar.gz"),
        help="for the logs (default: %(default)s)",
    )
    return parser


def select(scenarios, patterns, parser):
    """Return the scenarios in the order of the patterns that they match."""
    selected = {}
    for pattern in patterns or ["*"]:
        if not (names := fnmatch.filter(scenarios, pattern)):
            parser.error(f"no scenario matches {pattern!r}; --list prints their names")
        selected |= {name: scenarios[name] for name in names}
    return selected


def require(modules, parser):
    if missing := machine.missing_packages(modules):
        parser.error(f"{sys.executable} lacks packages. Run: pip install {' '.join(missing)}")


def run(scenarios, options, gpus):
    from procguard.demo.processes import CLEARED_PREFIXES
    from procguard.system.kernel_calls import sched_getaffinity
    from tests.gpu import suite
    from tests.gpu.archive import write_archive
    from tests.gpu.session import Session

    for name in [name for name in os.environ if name.startswith(CLEARED_PREFIXES)]:
        del os.environ[name]  # the user's own job settings
    jobs = options.jobs or max(2, round(len(sched_getaffinity()) / CORES_PER_JOB))
    with tempfile.TemporaryDirectory(prefix="gpu-", ignore_cleanup_errors=True) as directory:
        session = Session(
            Path(directory),
            gpus=len(gpus.names) if gpus else 0,
            deadline_s=options.deadline or (DEADLINE_S if gpus else TINY_DEADLINE_S),
            emulator=emulator.build(sys.prefix) if options.emulated else None,
        )
        for number in (signal.SIGINT, signal.SIGTERM):  # an interrupted run still cleans up and has its logs
            signal.signal(number, lambda *_: session.expire())
        transcript = suite.Transcript(session.directory / "results.txt")
        devices = gpus or ("the CUDA emulator" if options.emulated else "CPUs")
        transcript.write(f"{len(scenarios)} scenarios, {jobs} at a time, on {devices}")
        transcript.write(machine.describe_versions())
        statuses = suite.run_all(scenarios, session, transcript, jobs=jobs)
        transcript.write(suite.summarize(statuses))
        failed = [name for name, status in statuses.items() if status != suite.PASSED]
        write_archive(session.directory, options.archive, first=failed)
    print(f"Logs: {options.archive}")
    return 1 if failed else 0


def main():
    parser = create_parser()
    options = parser.parse_args()
    require(machine.PACKAGES, parser)
    if options.jobs is not None and options.jobs < 1:
        parser.error(f"--jobs is {options.jobs}, but must be at least 1")
    from tests.gpu.scenarios import SCENARIOS  # this needs the packages

    scenarios = select(SCENARIOS, options.patterns, parser)
    if options.list:
        print(*scenarios, sep="\n")
        return 0
    require({package for scenario in scenarios.values() for package in scenario.packages}, parser)
    gpus = None if options.tiny or options.emulated else machine.find_gpus()
    if gpus and not gpus.names:
        parser.error("PyTorch finds no GPU. Pass --tiny to run the scenarios on CPUs.")
    try:  # before the run, whose logs would otherwise be lost
        options.archive.parent.mkdir(parents=True, exist_ok=True)
        options.archive.write_bytes(b"")
    except OSError as error:
        parser.error(f"--archive cannot be written: {error}")
    return run(scenarios, options, gpus)


if __name__ == "__main__":
    sys.exit(main())
