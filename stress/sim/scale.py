"""``python -m stress.sim.scale``: run the real lighthouse core with 100,000 members, some of which crash."""

from __future__ import annotations

import json
import resource
import sys
import time
from random import Random

import click

from stress.sim.crowd import DEFAULTS, Crowd


def run_with_crashes(members: int, seconds: float, dying: float, seed: int) -> tuple[Crowd, int]:
    """Run for ``seconds`` while the fraction ``dying`` crashes. Return the crowd and the crash count."""
    crowd = Crowd(members, DEFAULTS)
    random = Random(f"scale {seed}")
    ticks = round(seconds / DEFAULTS.heartbeat_interval_s)
    doomed = random.sample(range(members), round(dying * members))
    deaths: dict[int, list[int]] = {}
    for number in doomed:
        deaths.setdefault(random.randrange(ticks), []).append(number)
    for tick in range(ticks):
        for number in deaths.get(tick, ()):
            crowd.die(number)
        crowd.tick()
    return crowd, len(doomed)


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.option("--members", type=click.IntRange(1), default=100_000, show_default=True)
@click.option("--seconds", type=float, default=60.0, show_default=True, help="Virtual time to simulate.")
@click.option(
    "--dying", type=click.FloatRange(0.0, 1.0), default=0.01, show_default=True, help="Fraction that crashes."
)
@click.option("--seed", type=int, default=1, show_default=True)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of text.")
def main(members: int, seconds: float, dying: float, seed: int, as_json: bool) -> None:
    """Measure time and memory. Exits with 1 unless each crash is reported exactly once."""
    began_at = time.monotonic()
    crowd, died = run_with_crashes(members, seconds, dying, seed)
    notified = len({notice.replica_id for notice in crowd.notices})
    report = {
        "members": members,
        "virtual_s": seconds,
        "events": crowd.events,
        "died": died,
        "notices": len(crowd.notices),
        "seconds": round(time.monotonic() - began_at, 1),
        "peak_rss_mib": round(resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024),
    }
    click.echo(
        json.dumps(report) if as_json else ", ".join(f"{value} {key}" for key, value in report.items())
    )
    sys.exit(not notified == len(crowd.notices) == died)


if __name__ == "__main__":
    main()
