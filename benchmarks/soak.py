"""False failures on an oversubscribed machine, by default with four busy processes per core.

The members, their listeners and the lighthouse are real processes. No fault is injected, so every reported
failure is false. The members keep taking steps under this load. The simulator covers longer runs and bad
networks in virtual time; this benchmark covers the real OS scheduler.
"""

from __future__ import annotations

import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager

import click

from benchmarks.fleet import DEADLINE_S, Fleet, Lighthouse, lighthouse_process
from benchmarks.report import Case, Report, Target, new_report
from procguard.cli import lighthouse_status as status
from procguard.env import parse_address
from procguard.system.kernel_calls import sched_getaffinity
from procguard.wire.messages import Incarnation
from procguard.wire.snapshot_messages import MemberState

BLOCKED_S = 0.5
"""The time that members stay blocked in each collective."""
SECONDS_PER_HOUR = 3600
FAILED = "members that failed"


@contextmanager
def busy_processes(per_core: int) -> Iterator[int]:
    """Run ``per_core`` busy processes per core, and yield their total number."""
    count = per_core * len(sched_getaffinity())
    with ExitStack() as stack:
        for _ in range(count):
            busy = stack.enter_context(subprocess.Popen([sys.executable, "-c", "while True: pass"]))
            stack.callback(busy.kill)
        yield count


def incarnations(lighthouse: Lighthouse) -> tuple[dict[str, Incarnation], int]:
    """Return the incarnations of the live members, and the lighthouse's total count of failures."""
    target = status.Target(parse_address(lighthouse.address), "started here")
    snapshot = status.ask(target, "", DEADLINE_S)
    members = [member for job in snapshot.jobs for member in job.members]
    alive = {m.replica_id: m.incarnation for m in members if m.state is MemberState.ALIVE}
    return alive, dict(snapshot.counters).get(FAILED, 0)


def soak(report: Report, members: int, seconds: float, per_core: int) -> None:
    with ExitStack() as stack:
        lighthouse = stack.enter_context(lighthouse_process())
        fleet = Fleet(lighthouse.address, members)
        stack.callback(fleet.close)
        fleet.fill()
        before, failed_before = incarnations(lighthouse)
        busy = stack.enter_context(busy_processes(per_core))
        started = time.monotonic()
        quorums_ms: list[float] = []
        while (elapsed_s := time.monotonic() - started) < seconds:
            asked_at = time.monotonic()
            fleet.regroup()
            quorums_ms.append((time.monotonic() - asked_at) * 1000)
            time.sleep(BLOCKED_S)
        after, failed = incarnations(lighthouse)
    hours = members * elapsed_s / SECONDS_PER_HOUR
    note = f"with {busy} busy processes, {per_core} per core"
    report.cases.append(Case.of("soak", members, [hours], note, "replica-hours"))
    report.cases.append(Case.of("quorum of all, in the crowd", members, quorums_ms))
    survivors = sum(after.get(name) == incarnation for name, incarnation in before.items())
    report.targets.append(
        Target.at_most("the number of false failures that the lighthouse counted", 0, failed - failed_before)
    )
    report.targets.append(Target.at_most("the number of false failure notifications", 0, fleet.false_notices))
    report.targets.append(
        Target.at_least("the number of members that never had to rejoin", members, survivors)
    )


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--seconds", default=60.0, show_default=True, help="Duration of the run.")
@click.option("--members", default=16, show_default=True, help="Member processes, each with a listener.")
@click.option("--per-core", default=4, show_default=True, help="Busy processes per core.")
def main(*, as_json: bool, seconds: float, members: int, per_core: int) -> None:
    """Count false failures under CPU oversubscription. Exits with 1 if a target is missed."""
    report = new_report("soak")
    soak(report, members, seconds, per_core)
    report.show(as_json)
    raise SystemExit(not all(target.met for target in report.targets))


if __name__ == "__main__":
    main()
