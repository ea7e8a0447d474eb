"""``procguard check-config FILE``: validates the configuration of a guard (the process supervisor).

It applies the same checks as guard startup, but starts neither the guard nor its workers.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import click

from procguard.config.problems import Problem
from procguard.guard.config.schema import GuardConfig
from procguard.guard.config_file import checked

EXIT_CODE_INVALID = 2


@click.command("check-config")
@click.argument("file", type=click.Path(path_type=Path))
@click.option("--json", "json_wanted", is_flag=True, help="Print one JSON object.")
@click.option(
    "--elsewhere", is_flag=True, help="Skip the checks that programs and directories exist on this machine."
)
@click.pass_context
def check_config(ctx: click.Context, *, file: Path, json_wanted: bool, elsewhere: bool) -> None:
    """Validate a guard configuration file and list all errors.

    Pass --elsewhere if the file will be used on another machine. Exits with code 2 if the file is invalid.
    """
    config, problems = checked(
        file, for_other_machine=elsewhere, warn=lambda warning: click.echo(f"Warning: {warning}", err=True)
    )
    if json_wanted:
        click.echo(json.dumps(as_json(file, config, problems), indent=2))
    elif config is not None and not problems:
        click.echo(as_text(file, config))
    else:
        for problem in problems:
            click.echo(str(problem), err=True)
    if problems:
        ctx.exit(EXIT_CODE_INVALID)


def as_text(file: Path, config: GuardConfig) -> str:
    names = [worker.worker_id for worker in config.workers]
    count = f"{len(names)} worker{'' if len(names) == 1 else 's'}"
    listed = f" ({', '.join(names)})" if 1 <= len(names) <= 10 else ""
    return f"{file}: valid; {count}{listed}, adapter {config.communication.adapter_type}"


def as_json(file: Path, config: GuardConfig | None, problems: list[Problem]) -> dict[str, Any]:
    valid = config is not None and not problems
    return {
        "ok": valid,
        "file": str(file),
        "problems": [problem._asdict() for problem in problems],
        "config": _redacted(config) if config is not None and valid else None,
    }


def _redacted(config: GuardConfig) -> dict[str, Any]:
    """Dump the configuration without the values of ``env``, which may be secrets."""
    shown = config.model_dump(mode="json")
    for worker in shown["workers"]:
        worker["env"] = sorted(worker["env"])
    return shown
