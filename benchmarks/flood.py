"""How many malformed frames a lighthouse accepts, and how much they delay failure notifications.

Three conditions alternate: no flood, a flood at a bare ROUTER socket, which shows the cost to the machine
alone, and a flood at the lighthouse. ``stress.fuzz.live`` checks that the same traffic does no harm.
"""

from __future__ import annotations

from contextlib import closing
from math import ceil

import click

from benchmarks.detection import crash, measure
from benchmarks.fleet import Fleet
from benchmarks.report import Case, Target, median, new_report, quantile
from stress.fuzz.live import attack_on_a_job

ROUNDS = 4
DELAY_MS_MAX = 10
ACCEPTED_SHARE_MIN = 0.9


@click.command()
@click.option("--json", "as_json", is_flag=True, help="Print one JSON object instead of tables.")
@click.option("--kills", default=40, type=click.IntRange(1), show_default=True, help="Kills per condition.")
@click.option("--members", default=4, show_default=True, help="Replicas in the job that is measured.")
@click.option("--rate", default=50_000, show_default=True, help="Frames per second that the sender offers.")
@click.option("--seed", default=1, show_default=True, help="Seed of the malformed frames.")
def main(*, as_json: bool, kills: int, members: int, rate: int, seed: int) -> None:
    """Measure a lighthouse under a flood of malformed frames."""
    report = new_report("flood")
    quiet: list[float] = []
    floor: list[float] = []
    flooded: list[float] = []
    floor_rates: list[float] = []
    rates: list[float] = []
    dropped = 0
    rounds = min(ROUNDS, kills)
    kills_per_round = ceil(kills / rounds)
    with attack_on_a_job(seed) as attack, closing(Fleet(attack.lighthouse.address, members)) as fleet:
        attack.prepare()
        for _ in range(rounds):
            quiet += measure(fleet, crash, kills_per_round)[0]
            with attack.flood(rate, elsewhere=True) as totals:
                floor += measure(fleet, crash, kills_per_round)[0]
            floor_rates.append(totals[0]["sent"] / totals[0]["seconds"])
            with attack.flood(rate) as totals:
                flooded += measure(fleet, crash, kills_per_round)[0]
            rates.append(totals[0]["sent"] / totals[0]["seconds"])
            dropped += totals[0]["lost"]
    report.cases += [
        Case.of("crash, quiet", members, quiet),
        Case.of("floor: crash, the flood at a bare ROUTER", members, floor),
        Case.of("crash, under the flood", members, flooded),
        Case.of("floor: the flood at a bare ROUTER", members, floor_rates, "", "frames/s"),
        Case.of("the flood", members, rates, f"{rate} offered; {dropped} dropped by the sender", "frames/s"),
    ]
    p99 = quantile(flooded, 0.99)
    report.targets += [
        Target.at_most(
            "the 99th-percentile notification delay in ms that the flood adds",
            DELAY_MS_MAX,
            p99 - quantile(quiet, 0.99),
        ),
        Target.at_most(
            "the 99th-percentile notification delay in ms beyond that of flooding a plain socket",
            DELAY_MS_MAX,
            p99 - quantile(floor, 0.99),
        ),
        Target.at_most(
            "the median notification delay in ms that the flood adds",
            DELAY_MS_MAX,
            median(flooded) - median(quiet),
        ),
        Target.at_least(
            "the number of malformed frames accepted per second", rate * ACCEPTED_SHARE_MIN, median(rates)
        ),
    ]
    report.show(as_json)


if __name__ == "__main__":
    main()
