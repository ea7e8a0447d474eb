"""The pause after the loss of a node while a spare waits. See ``benchmarks.node_loss``."""

from __future__ import annotations

from statistics import median

import click

from benchmarks import network_link
from benchmarks.node_loss import NODES, REPEATED_MAX, WORLD, add_losses, lose_shard, torchrun
from benchmarks.report import Case, Target, new_report

TRIALS, RATIO_MAX = 3, 0.3


def measure(*, quick: bool) -> list[Case | Target]:
    if not network_link.is_available():
        raise click.UsageError("--part lost_node creates network namespaces. Run it as root, with iproute2.")
    report, losses = new_report("one_world"), {}
    for name, command in (("procguard-run", WORLD), ("torchrun", torchrun(str(NODES)))):
        costs = [lose_shard(command, trial) for trial in range(1 if quick else TRIALS)]
        losses[name] = add_losses(report, f"lost node, {name}", costs)
    own, plain = losses.values()
    ratio = median(each.pause_s for each in own) / median(each.pause_s for each in plain)
    return [
        *report.cases,
        Target.at_most("lost node: pause relative to torchrun", RATIO_MAX, ratio),
        Target.at_most("lost node: most steps repeated", REPEATED_MAX, max(each.repeated for each in own)),
        Target.at_most("lost node: resumes from disk", 0, sum(each.has_read_disk for each in own)),
    ]
