"""``procguard keys``: manages the keys that authenticate clients to the lighthouse (the quorum server).

Secret keys are written to files and never printed. See docs/deployment/security.md for the threat model and
how to distribute keys.
"""

from __future__ import annotations

from pathlib import Path

import click

from procguard.system.text import table
from procguard.transport.zmq.key_files import (
    ROLE_DIRECTORIES,
    SUFFIX,
    add_key,
    listed_keys,
    make_directory,
    revoke_key,
)
from procguard.transport.zmq.keys import MEMBER, OPERATOR, VARIABLE, KeyIdentity, fingerprint

_MEMBERS = "--members"


class _MultiValueCommand(click.Command):
    """A command whose ``--members`` option accepts several values, as in ``--members a b c``."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        expanded: list[str] = []
        listing = False
        has_value = False
        for word in args:
            if word.startswith("-"):
                flag, given, _ = word.partition("=")
                listing = flag == _MEMBERS
                has_value = bool(given)
            elif listing:
                if has_value:
                    expanded.append(_MEMBERS)
                has_value = True
            expanded.append(word)
        return super().parse_args(ctx, expanded)


_directory = click.argument("directory", metavar="DIR", type=click.Path(path_type=Path))


@click.group()
def keys() -> None:
    """Manage authentication keys for the lighthouse and replicas."""


@keys.command(cls=_MultiValueCommand)
@_directory
@click.option(
    "--members",
    multiple=True,
    required=True,
    metavar="NAME...",
    help="Replicas to create keys for, by REPLICA_ID.",
)
@click.option(
    "--operator",
    "operators",
    multiple=True,
    metavar="NAME",
    help="Operator who can run `procguard kill` and `drain`. Repeatable.",
)
def new(directory: Path, members: tuple[str, ...], operators: tuple[str, ...]) -> None:
    """Create the keys for a new cluster.

    DIR must be empty or not exist.

    \b
    procguard keys new keys --members a b c --operator me
    """
    make_directory(directory, members, operators)
    _show(directory)
    first = directory / ROLE_DIRECTORIES[MEMBER] / f"{members[0]}{SUFFIX}"
    click.echo(
        f"\nLighthouse:  procguard-lighthouse --keys {directory}\nEach member: export "
        f"{VARIABLE}={first}   (one file per replica, shared by its ranks)"
    )


@keys.command()
@_directory
@click.argument("name")
@click.option("--operator", is_flag=True, help="Create an operator key instead of a member key.")
def add(directory: Path, name: str, operator: bool) -> None:
    """Create and authorize a key.

    A running lighthouse accepts it within a second.
    """
    click.echo(add_key(directory, KeyIdentity(OPERATOR if operator else MEMBER, name)))


@keys.command()
@_directory
@click.argument("name")
def revoke(directory: Path, name: str) -> None:
    """Revoke a key.

    A running lighthouse rejects it within a second.
    """
    revoke_key(directory, name)
    click.echo(f"{name} was revoked in {directory}")


@keys.command("list")
@_directory
def list_(directory: Path) -> None:
    """List key names and fingerprints. Secrets are never printed."""
    _show(directory)


def _show(directory: Path) -> None:
    rows = [(listed.role, listed.name, fingerprint(public)) for listed, public in listed_keys(directory)]
    click.echo("\n".join(table(rows, indent="")))
