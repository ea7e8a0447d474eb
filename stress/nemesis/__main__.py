"""Inject seeded faults into real ``procguard-run`` jobs, and check them against plain PyTorch."""

from __future__ import annotations

import argparse
import importlib.util
import math
import pkgutil
import shlex
import signal
import sys
from contextlib import closing

import msgspec

from stress.nemesis import network, scripts
from stress.nemesis.bucket import minio
from stress.nemesis.bucket import schedule as bucket
from stress.nemesis.faults import FAULTS
from stress.nemesis.layout import LAYOUTS, Layout
from stress.nemesis.node_loss.schedule import SCENARIOS, make_node_plan
from stress.nemesis.one_world import schedule as one_world
from stress.nemesis.overlap import schedule as overlap
from stress.nemesis.plan import Feature, Plan, Settings
from stress.nemesis.runner import run_plans
from stress.nemesis.schedule import BLOCK, CHECKPOINT_SEEDS, make_checkpoint_plan, make_plan

NODE_MODES = {
    "nodes": (make_node_plan, len(SCENARIOS)),
    "bucket": (bucket.make_bucket_plan, len(bucket.SCENARIOS)),
    "overlap": (overlap.make_overlap_plan, len(overlap.SCENARIOS)),
    "one-world": (one_world.make_world_plan, len(one_world.SCENARIOS)),
}
"""By option: the function that plans a seed, and the default number of seeds."""


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m stress.nemesis", description=__doc__)
    add, defaults = parser.add_argument, Settings()
    add("--seed", type=int, nargs="+", help="run only these seeds")
    add("--seeds", type=int, help=f"run seeds 1 to SEEDS (default: {BLOCK}, or 1 with --faults)")
    add("--faults", help="inject these comma-separated faults, in this order")
    add(
        "--checkpoints",
        action="store_true",
        help=f"test checkpoint_dir ({CHECKPOINT_SEEDS} seeds by default)",
    )
    add("--nodes", action="store_true", help=f"lose whole nodes ({len(SCENARIOS)} seeds by default)")
    add("--bucket", action="store_true", help=f"save to MinIO ({len(bucket.SCENARIOS)} seeds by default)")
    add(
        "--overlap",
        action="store_true",
        help=f"start two faults within two seconds ({len(overlap.SCENARIOS)} seeds by default)",
    )
    add(
        "--one-world",
        action="store_true",
        help=f"overlap two faults in jobs without replicas ({len(one_world.SCENARIOS)} seeds by default)",
    )
    add("--report", action="store_true", help="compare the report's lost time with the commit times")
    add("--layout", help="use this layout, REPLICASxRANKS[-fsdp][-NODESn][-separate], for all seeds")
    add("--jobs", type=int, default=2, help="seeds to run concurrently (default: %(default)s)")
    add("--json", action="store_true", help="print the results as JSON, and progress to stderr")
    add("--keep", action="store_true", help="also keep the logs of seeds that pass")
    add("--list", action="store_true", help="describe the faults and exit")
    add("--dry-run", action="store_true", help="print each seed's layout and faults and exit")
    names = [module.name for module in pkgutil.iter_modules(scripts.__path__)]
    names = [name for name in names if name not in {each[0] for each in one_world.SCENARIOS}]
    add("--script", choices=names, default=defaults.script, help="the training script (default: %(default)s)")
    add("--run-args", default="", help="more options for procguard-run, as in --run-args=--warm-restart")
    for name, default, meaning in (
        ("--pace", defaults.pace_s, "time that each step sleeps"),
        ("--max-stall", defaults.max_stall_s, "longest time without a commit, when one is possible"),
        ("--timeout", defaults.timeout_s, "longest wait for a restart, a recovery or an exit"),
    ):
        add(name, type=float, default=default, metavar="SECONDS", help=f"{meaning} (default: %(default)s)")
    return parser


def _plans(options: argparse.Namespace) -> list[Plan]:
    for name in ("seeds", "jobs", "pace", "max_stall", "timeout"):
        if (value := getattr(options, name)) is not None and not 0 < value < math.inf:
            raise ValueError(f"--{name.replace('_', '-')} must be a positive number, got {value}.")
    run_args = tuple(shlex.split(options.run_args))
    settings = Settings(
        options.script, run_args, options.pace, options.max_stall, options.timeout, options.report
    )
    layout = None if options.layout is None else Layout.parse(options.layout)
    names = None if options.faults is None else [name for name in options.faults.split(",") if name]
    modes = [name for name in NODE_MODES if getattr(options, name.replace("-", "_"))]
    if len(modes) > 1:
        raise ValueError(f"--{modes[1]} also loses nodes. Remove --{modes[0]}.")
    if modes:
        if (
            names is not None
            or layout is not None
            or options.checkpoints
            or options.script != Settings().script
        ):
            raise ValueError(
                f"Only the seed defines a --{modes[0]} run. Remove --faults, "
                "--layout, --script and --checkpoints."
            )
        plan_of, count = NODE_MODES[modes[0]]
        return [plan_of(seed, settings) for seed in options.seed or range(1, 1 + (options.seeds or count))]
    if options.checkpoints:
        if names is not None:
            raise ValueError("--checkpoints selects its own faults. Remove --faults.")
        chosen = options.seed or range(1, 1 + (options.seeds or CHECKPOINT_SEEDS))
        return [make_checkpoint_plan(seed, settings, layout) for seed in chosen]
    seeds = options.seed or range(1, 1 + (options.seeds or (BLOCK if names is None else 1)))
    return [make_plan(seed, settings, layout, names) for seed in seeds]


def _check_machine(plans: list[Plan]) -> None:
    if importlib.util.find_spec("torch") is None:
        raise ValueError("PyTorch is not installed. Run: pip install -e '.[torch]'")
    for script, package in one_world.FRAMEWORKS.items():
        if any(plan.settings.script == script for plan in plans) and not importlib.util.find_spec(package):
            raise ValueError(f"{package} is not installed. Run: pip install -e '.[{package}]'")
    if any(Feature.BUCKET in plan.features for plan in plans):
        if importlib.util.find_spec("obstore") is None:
            raise ValueError("obstore is not installed. Run: pip install -e '.[bucket]'")
        if problem := minio.missing():
            raise ValueError(f"{problem}.")
    if any(plan.layout.nodes > 1 for plan in plans):
        try:
            network.check_support()
        except network.NetworkError as error:
            fix = (
                "omit --nodes, --bucket, --overlap and --one-world"
                if Feature.NODE_LOSS in plans[0].features
                else "pass a layout such as --layout 2x2"
            )
            raise ValueError(
                f"Cannot create network namespaces: {error}. Layouts with several nodes need root and "
                f"iproute2. To run on one node instead, {fix}."
            ) from None


def _print_faults() -> None:
    for name, fault in sorted(FAULTS.items()):
        print(f"{name:20} {fault.summary.replace('``', '')}")
        if len(layouts := [str(layout) for layout in LAYOUTS if fault.fits(layout)]) < len(LAYOUTS):
            print(f"{'':20} Layouts: {', '.join(layouts)}")


def main(arguments: list[str] | None = None) -> int:
    """Return 0 if all seeds pass and 1 otherwise. Invalid options exit with 2."""
    parser = _parser()
    options = parser.parse_args(arguments)
    if options.list:
        _print_faults()
        return 0
    try:
        plans = _plans(options)
        if options.report and any(plan.settings.script not in ("built_in", "launched") for plan in plans):
            raise ValueError(
                "--report needs local checkpoints. Use --nodes, --checkpoints or --script built_in."
            )
        if options.dry_run:
            print("\n".join(f"seed {plan.seed}, {plan.layout}: {' '.join(plan.faults)}" for plan in plans))
            return 0
        _check_machine(plans)
    except ValueError as error:
        parser.error(str(error))
    results, progress = [], sys.stderr if options.json else sys.stdout
    with closing(run_plans(plans, options.jobs, options.keep)) as finished:
        for result in finished:
            results.append(result)
            print(result, file=progress, flush=True)
    results.sort(key=lambda result: result.seed)
    failed = [result.seed for result in results if result.violations]
    expected = sum(bool(result.expected_failure) for result in results if not result.violations)
    summary = f"{len(results) - len(failed) - expected} of {len(results)} seeds passed."
    summary += f" Expected failures: {expected}." * bool(expected)
    print(f"{summary} Failed: {' '.join(map(str, failed))}" if failed else summary, file=progress)
    if options.json:
        print(msgspec.json.format(msgspec.json.encode({"passed": not failed, "seeds": results})).decode())
    return int(bool(failed))


if __name__ == "__main__":
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    sys.exit(main())
