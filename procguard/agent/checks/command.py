"""``procguard check-node``: runs the built-in checks that need no other node, and prints their results."""

from __future__ import annotations

import json
import os

import click

from procguard.admin.query import timeout_of
from procguard.agent.checks.hardware import Hardware, failures
from procguard.agent.checks.rules import GPU, INFINIBAND, Finding
from procguard.exit_codes import UNFIT_NODE
from procguard.process.command_runner import CommandRunner
from procguard.system.text import printable, table


@click.command("check-node")
@click.option("--timeout", default="60", metavar="S", show_default=True, help="Seconds allowed per check.")
@click.option("--json", "json_wanted", is_flag=True, help="Print one JSON object.")
@click.pass_context
def check_node(ctx: click.Context, *, timeout: str, json_wanted: bool) -> None:
    """Check this machine's GPUs and InfiniBand ports.

    CUDA_VISIBLE_DEVICES selects the GPUs. Exits with code 94 if a check fails. An unknown result is not a
    failure.
    """
    hardware = Hardware(os.environ, None, CommandRunner(), timeout_of(timeout))
    findings = hardware.check_gpus() or [Finding(GPU, "-", "unknown", "no NVIDIA GPU found")]
    findings += hardware.check_ports() or [Finding(INFINIBAND, "-", "unknown", "no port found")]
    # A matrix product reveals a device that computes wrong results.
    findings += hardware.check_product()
    if json_wanted:
        checks = [finding._asdict() for finding in findings]
        click.echo(json.dumps({"ok": not failures(findings), "checks": checks}, indent=2))
    else:
        rows = [
            ["CHECK", "DEVICE", "STATUS", "DETAIL"],
            *([*map(printable, finding)] for finding in findings),
        ]
        click.echo("\n".join(table(rows, indent="")))
    if failures(findings):
        ctx.exit(UNFIT_NODE)
