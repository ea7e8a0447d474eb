"""``procguard checkpoints export``: writes a checkpoint's model in a format that a framework loads."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from typing import Any, NamedTuple

import click
import yaml

from procguard.cli.checkpoints.common import (
    directory_argument,
    json_option,
    mention_later_trainings,
    opened,
    print_json,
    progress,
    steps_in,
)
from procguard.errors import CheckpointError, UsageError
from procguard.snapshots.export.lightning import plan_lightning
from procguard.snapshots.export.model import StoredModel
from procguard.snapshots.export.output import write_export
from procguard.snapshots.export.peft import plan_peft
from procguard.snapshots.export.plan import Export, plan_safetensors
from procguard.snapshots.export.transformers import plan_transformers
from procguard.snapshots.format import Damaged
from procguard.snapshots.inspection import StoredCheckpoint
from procguard.system.text import format_bytes, printable

ATTEMPTS = 5
"""A running job may delete its newest checkpoint during the export, which then takes the next one."""


JSON_MIB_MAX = 16
YAML_MIB_MAX = 2
"""The limits of ``--config`` leave room for the labels of a large classifier. YAML is far slower to parse."""


class Format(NamedTuple):
    plan: Callable[[StoredModel, dict[str, Any] | None], Export]
    config_name: str
    is_directory: bool


FORMATS = {
    "safetensors": Format(lambda model, _: plan_safetensors(model), "", is_directory=False),
    "transformers": Format(plan_transformers, "config.json", is_directory=True),
    "peft": Format(plan_peft, "adapter_config.json", is_directory=True),
    "lightning": Format(plan_lightning, "hparams.yaml", is_directory=False),
}


@click.command()
@directory_argument
@click.argument("output", metavar="OUTPUT", type=click.Path(path_type=Path))
@click.option(
    "--format",
    "format_name",
    type=click.Choice(list(FORMATS)),
    default="safetensors",
    help="What to write. Default: safetensors.",
)
@click.option(
    "--config",
    "config_path",
    metavar="FILE",
    type=click.Path(path_type=Path),
    help="The config.json, adapter_config.json or hparams.yaml, if the checkpoint does not record it.",
)
@click.option("--step", type=click.IntRange(0), help="The checkpoint to export. Default: the newest.")
@click.option("--rank", type=click.IntRange(0), help="Export this rank's model, such as one pipeline stage.")
@click.option("--force", is_flag=True, help="Replace OUTPUT, or the model in that directory, if it exists.")
@json_option
def export(
    location: str,
    output: Path,
    *,
    format_name: str,
    config_path: Path | None,
    step: int | None,
    rank: int | None,
    force: bool,
    as_json: bool,
) -> None:
    """Write the model to OUTPUT, with its shards merged. The job may be running.

    \b
    safetensors   a file with the state dict, without DDP's and torch.compile's prefixes
    transformers  a directory for from_pretrained()
    peft          a directory for PeftModel.from_pretrained()
    lightning     a file for load_from_checkpoint()
    """
    kind = FORMATS[format_name]
    output = output.expanduser()
    _check_output(output, kind, force=force)
    config = None if config_path is None else _read_config(config_path.expanduser(), kind)
    mention_later_trainings(location)
    with opened(location) as directory:
        for _ in range(ATTEMPTS):
            chosen = steps_in(directory, location, step)[0]
            try:
                with closing(StoredCheckpoint(directory, chosen)) as checkpoint:
                    plan = kind.plan(StoredModel(checkpoint, rank), config)
                    with progress(f"Exporting step {chosen}") as on_progress:
                        size = write_export(plan, checkpoint, directory.path, output, on_progress)
                break
            except Damaged as error:
                if chosen in directory.steps():
                    raise Damaged(f"step {chosen} is damaged: {error}; choose another with --step") from None
            except OSError as error:
                raise CheckpointError(f"cannot export step {chosen} to {str(output)!r}: {error}") from None
        else:
            raise CheckpointError("the job deletes its checkpoints too soon; pass a milestone as --step")
    if format_name == "safetensors" and output.suffix != ".safetensors":
        hint = "Load it with safetensors.torch.load_file(), not torch.load()"
        plan.warnings.append(f"{output.name} is a safetensors file. {hint}.")
    for warning in plan.warnings:
        click.echo(f"Warning: {printable(warning)}", err=True)
    if as_json:
        print_json(step=chosen, file=str(output), tensors=len(plan.tensors), bytes=size, skipped=plan.skipped)
    else:
        content = f"{len(plan.tensors)} tensors, {format_bytes(size)}"
        click.echo(f"Exported step {chosen} to {printable(str(output))} ({content})")


def _check_output(output: Path, kind: Format, *, force: bool) -> None:
    if not output.parent.is_dir():
        raise UsageError(
            f"{str(output.parent)!r} is not a local directory; create it, or choose another OUTPUT"
        )
    if not os.path.lexists(output):
        return
    if output.is_dir() != kind.is_directory:
        found, wanted = ("file", "directory") if kind.is_directory else ("directory", "file")
        raise UsageError(
            f"{str(output)!r} is a {found}, but this --format writes a {wanted}; choose another name"
        )
    is_free = (force or not any(output.iterdir())) if kind.is_directory else (force and output.is_file())
    if not is_free:
        replaced = "the model in it" if kind.is_directory else "a file"
        raise UsageError(
            f"{str(output)!r} exists; choose another name, or pass --force to replace {replaced}"
        )


class _ConfigLoader(yaml.SafeLoader):
    """Also reads the tuples that Lightning writes into ``hparams.yaml``."""

    def construct_tuple(self, node: Any) -> tuple[Any, ...]:
        return tuple(self.construct_sequence(node))


_ConfigLoader.add_constructor("tag:yaml.org,2002:python/tuple", _ConfigLoader.construct_tuple)


def _read_config(path: Path, kind: Format) -> dict[str, Any]:
    if not kind.config_name:
        raise UsageError("a safetensors file holds no configuration; add --format, or remove --config")
    if path.is_dir():
        path /= kind.config_name
    is_json = path.suffix == ".json" or kind.config_name.endswith(".json")
    limit_mib = JSON_MIB_MAX if is_json else YAML_MIB_MAX
    try:
        with path.open("rb") as file:
            content = file.read((limit_mib << 20) + 1)
        if len(content) > limit_mib << 20:
            raise ValueError(f"it exceeds the limit of {limit_mib} MiB")
        config = json.loads(content) if is_json else yaml.load(content, _ConfigLoader)
    except (OSError, ValueError, yaml.YAMLError) as error:
        raise UsageError(
            f"cannot read --config {str(path)!r}: {printable(str(error))}; pass a plain {kind.config_name}"
        ) from None
    if not isinstance(config, dict):
        raise UsageError(f"--config {str(path)!r} is not a mapping of settings; pass a {kind.config_name}")
    return config
