"""The ``procguard demo`` entry point: checks dependencies, runs the scenario, and prints the report."""

from __future__ import annotations

import json
import secrets
import shutil
import signal
import sys
import tempfile
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from procguard.errors import UsageError

if TYPE_CHECKING:
    from procguard.demo.report import Result
    from procguard.demo.run import DemoOptions

REPLICAS_MAX = 32
RANKS_MAX = 8
RANDOM_SEED_LIMIT = 10_000
DEFAULT_OUTAGE_S = 10.0
OUTAGE_S_MAX = 35.0
"""The longest lighthouse (quorum server) outage that the demo accepts.

Replicas can keep training for 45 s after the lighthouse last renewed their quorum lease. The demo leaves a
margin, because that renewal may be several seconds before the outage begins.
"""
REQUIRED_PACKAGES = {"numpy": "numpy", "sklearn": "scikit-learn", "psutil": "psutil"}
"""Maps the import names of the ``procguard[demo]`` dependencies to their pip package names."""


@click.command()
@click.option(
    "--replicas",
    type=click.IntRange(2, REPLICAS_MAX),
    help="Number of replicas.  [default: 4, or 3 with multiple ranks]",
)
@click.option(
    "--ranks",
    type=click.IntRange(1, RANKS_MAX),
    default=1,
    show_default=True,
    help="Processes per replica. If one fails, the entire replica restarts.",
)
@click.option(
    "--kills",
    type=click.IntRange(min=0),
    help="Number of replicas to kill, one at a time.  [default: 1, or 2 with multiple ranks]",
)
@click.option(
    "--lighthouse-outage",
    "outage_s",
    type=click.FloatRange(0, OUTAGE_S_MAX),
    default=0.0,
    flag_value=DEFAULT_OUTAGE_S,
    is_flag=False,
    help=(
        f"Also kill the lighthouse, and restart it after this many seconds.  [{DEFAULT_OUTAGE_S:g} if no "
        "value is given]"
    ),
)
@click.option("--seed", type=click.IntRange(min=0), help="Seed of the fault schedule.  [default: random]")
@click.option(
    "--no-proactive",
    is_flag=True,
    help="Disable failure notifications; rely on collective errors and timeouts.",
)
@click.option(
    "--compare", is_flag=True, help="Run with and without failure notifications, using the same seed."
)
@click.option("--json", "output_json", is_flag=True, help="Print one JSON object.")
def demo(
    *,
    replicas: int | None,
    ranks: int,
    kills: int | None,
    outage_s: float,
    seed: int | None,
    no_proactive: bool,
    compare: bool,
    output_json: bool,
) -> None:
    """Inject faults into a small training job and watch it recover.

    Starts a lighthouse and several replicas of examples/train_digits.py on this machine. One replica is
    killed with SIGKILL, and its replacement heals from a peer. Another is suspended with SIGSTOP, evicted,
    resumed, and healed. With --ranks 2, the demo kills rank 1 of one replica and then rank 0 of another.
    After each kill, all ranks of that replica restart. With --lighthouse-outage, training also continues
    while the lighthouse is down.

    Exits with code 0 if all survivors were notified, none was restarted, and the final weights are identical.

    --json prints events (with told_ms, next_step_ms and healed_ms), weights_equal, accuracy, steps_lost,
    false_notices, survivors_restarted, broken_promises and lighthouse.
    """
    _check_dependencies()
    from procguard.demo.report import comparison, failed_checks, success_summary
    from procguard.demo.run import DemoOptions

    if compare and no_proactive:
        raise UsageError("--compare runs with and without failure notifications; remove --no-proactive")
    if outage_s and (compare or no_proactive):
        raise UsageError(
            "--lighthouse-outage requires failure notifications, because replicas otherwise "
            "contact the lighthouse before every step; remove --compare and --no-proactive"
        )
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # clean up on SIGTERM as on Ctrl-C
    options = DemoOptions(
        replicas=replicas or (4 if ranks == 1 else 3),
        kills=kills if kills is not None else (1 if ranks == 1 else 2),
        seed=secrets.randbelow(RANDOM_SEED_LIMIT) if seed is None else seed,
        proactive=not no_proactive,
        ranks=ranks,
        outage_s=outage_s,
    )
    result = _run_and_display(options, silent=output_json)
    other = _run_and_display(options._replace(proactive=False), silent=output_json) if compare else None
    if output_json:
        fields = _result_as_json(result)
        click.echo(json.dumps({**fields, "without_proactive": _result_as_json(other)} if other else fields))
    if failed_checks(result) or (other and failed_checks(other)):
        sys.exit(1)
    if not output_json:
        click.echo(success_summary(result))
        if other:
            click.echo(comparison(result, other))


def _run_and_display(options: DemoOptions, *, silent: bool) -> Result:
    """Run one demo scenario. Its log directory is kept if a check fails."""
    from procguard.demo.report import failed_checks
    from procguard.demo.run import run_scenario
    from procguard.demo.view import make_view, print_report

    directory = _create_directory()
    try:
        with make_view(silent=silent) as view:
            result = run_scenario(options, directory, view)
    except KeyboardInterrupt:
        shutil.rmtree(directory, ignore_errors=True)
        raise
    if not silent:
        print_report(result)
    failed = failed_checks(result)
    if not failed:
        shutil.rmtree(directory)
        return result
    lines = [f"Check failed: {check}" for check in failed]
    click.echo("\n".join([*lines, f"Logs and journals are in {directory} (seed {options.seed})"]), err=True)
    return result


def _result_as_json(result: Result) -> dict[str, Any]:
    from procguard.admin.query import as_json as message_as_json
    from procguard.demo.report import as_json

    job = result.final_snapshot.job if result.final_snapshot else None
    seen = {"cost": message_as_json(job.cost), "incidents": message_as_json(job.incidents)} if job else None
    return {**as_json(result), "lighthouse": seen}


def _create_directory() -> Path:
    try:
        return Path(tempfile.mkdtemp(prefix="procguard-demo-"))
    except OSError as error:
        raise UsageError(
            f"cannot create a log directory: {error}; set TMPDIR to a writable directory"
        ) from None


def _check_dependencies() -> None:
    missing = [name for module, name in REQUIRED_PACKAGES.items() if find_spec(module) is None]
    if missing:
        raise UsageError(
            f"procguard demo needs {' and '.join(missing)}; run pip install '.[demo]' in ProcGuard's clone"
        )
