"""Failure detection and the survivors' pause, with proactive recovery on and off. Needs no PyTorch.

This is a one-minute version of ``benchmarks.detection`` and ``benchmarks.ddp_proactive``. ``detection`` is
the time from the fault to the slowest survivor's ``on_failure``. ``pause`` is the time until every survivor
has committed a step of 10 ms without the failed replica.
"""

from __future__ import annotations

import time
from contextlib import closing

import click

from benchmarks.detection import SETTLE_S, Fault, crash, end, measure, stop
from benchmarks.fleet import Fleet, lighthouse
from benchmarks.report import Case, Target, new_report

MEMBERS = 3
FAULTS = {"crash": crash, "freeze": stop}
MODES = {"proactive recovery on": "--proactive", "proactive recovery off": "--waiting"}


def measure_pauses(fleet: Fleet, inject: Fault, count: int) -> list[float]:
    """Inject ``count`` faults, and return the slowest survivor's pause in ms for each."""
    pauses = []
    for _ in range(count):
        victim = fleet.fill()
        time.sleep(SETTLE_S)
        fleet.victims.add(victim)
        at = inject(fleet, victim)
        pauses.append((max(fleet.await_steps_without(victim, at).values()) - at) * 1000)
        end(fleet, victim)
    return pauses


@click.command(context_settings={"show_default": True})
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--faults", type=click.IntRange(1), default=3, help="Faults per case.")
@click.option(
    "--timeout",
    "timeout_s",
    type=click.FloatRange(0, min_open=True),
    default=5.0,
    help="Collective timeout in seconds. A Manager's default is 60.",
)
def main(*, as_json: bool, faults: int, timeout_s: float) -> None:
    """Measure how quickly a crash and a freeze are detected, and how long the survivors pause."""
    report = new_report("proactive")
    false_notices = 0
    for name, inject in FAULTS.items():
        with lighthouse() as address, closing(Fleet(address, MEMBERS)) as fleet:
            _, slowest = measure(fleet, inject, faults)
            false_notices += fleet.false_notices
        report.cases.append(Case.of(f"{name}: detection", MEMBERS, slowest))
        for mode, flag in MODES.items():
            arguments = flag, f"--timeout={timeout_s}"
            with (
                lighthouse() as address,
                closing(Fleet(address, MEMBERS, arguments, "benchmarks.training_member")) as fleet,
            ):
                pauses = measure_pauses(fleet, inject, faults)
                false_notices += fleet.false_notices
            note = f"collective timeout {timeout_s:g} s"
            report.cases.append(Case.of(f"{name}: pause, {mode}", MEMBERS, pauses, note))
    report.targets.append(Target.at_most("the number of false failure notifications", 0, false_notices))
    report.show(as_json)


if __name__ == "__main__":
    main()
