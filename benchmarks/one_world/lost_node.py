"""The pause after the loss of a node while a spare waits. See ``benchmarks.node_loss``."""

from __future__ import annotations

from statistics import median

import click

from benchmarks import network_link
from benchmarks.node_loss import NODES, WORLD, add_losses, lose_shard, torchrun
from benchmarks.report import Case, Target, new_report

TRIALS, RATIO_MAX = 2, 0.3


def measure(*, quick: bool) -> list[Case | Target]:
    if not network_link.is_available():
        raise click.UsageError("--part lost_node creates network namespaces. Run it as root, with iproute2.")
    report, pause_s = new_report("one_world"), {}
    for name, command in (("procguard-run", WORLD), ("torchrun", torchrun(str(NODES)))):
        costs = [lose_shard(command, trial) for trial in range(1 if quick else TRIALS)]
        pause_s[name] = median(each.pause_s for each in add_losses(report, f"lost node, {name}", costs))
    ratio = pause_s["procguard-run"] / pause_s["torchrun"]
    return [*report.cases, Target.at_most("lost node: pause relative to torchrun", RATIO_MAX, ratio)]
