"""The ``procguard status`` and ``procguard kill`` commands.

Both talk to either a guard (the process supervisor) or a lighthouse (the quorum server). Unless an option
selects the target, they use the first of these:

1. The lighthouse in ``PROCGUARD_LIGHTHOUSE``, if set.
2. The local guard, if one is running.
3. The lighthouse on localhost.

A configured lighthouse comes first, so that starting a guard does not change what a script addresses. Guards
register in a private runtime directory, so a service with a private ``/tmp`` needs ``--config`` or
``--socket``.

``--checkpoint-dir`` selects the job in that directory. ``status`` then works even without a lighthouse, from
the job's stored record. Other commands, such as ``drain`` and ``report``, share the options that are defined
here.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import click

from procguard.env import LIGHTHOUSE_PORT, Variable
from procguard.errors import LighthouseUnreachable, ProcGuardError, UsageError
from procguard.guard.cli.find_guard import START_HINT, find_guard, guard_flags, not_empty, selected_guard

LIGHTHOUSE = "PROCGUARD_LIGHTHOUSE"
DIRECTORY_KEY = "procguard.checkpoint_dir"
TARGET_HELP = (
    f"This command uses the lighthouse if --lighthouse or {LIGHTHOUSE} is set. Otherwise it uses the "
    f"local guard or, if none is running, the lighthouse at localhost:{LIGHTHOUSE_PORT}. Use --guard, "
    "--config, or --socket to select a guard."
)
NO_GUARD = (
    f"no guard is running for this user, and no lighthouse is specified. {START_HINT}. Default lighthouse"
)


def choose_guard(
    guard_only_options: Mapping[str, object],
    lighthouse_only_options: Mapping[str, object],
    config: str | None,
    socket: str | None,
) -> Path | None:
    """Return the guard to use, or None to use a lighthouse."""
    guard = [flag for flag, value in guard_only_options.items() if value]
    lighthouse = [flag for flag, value in lighthouse_only_options.items() if value]
    if guard and lighthouse:
        raise UsageError(f"{guard[0]} applies to a guard and {lighthouse[0]} to a lighthouse; remove one")
    if guard:
        return find_guard(config, socket)
    if lighthouse or lighthouse_env_is_set():
        return None
    return selected_guard()


def lighthouse_env_is_set() -> bool:
    return Variable(LIGHTHOUSE, str).read(os.environ) is not None


def _local_guard_is_running() -> bool:
    try:
        return selected_guard() is not None
    except UsageError:  # several guards are running
        return True


guard_option = click.option("--guard", is_flag=True, help=f"Use the guard even if {LIGHTHOUSE} is set.")


def _remember_directory(context: click.Context, option: click.Parameter, value: str | None) -> None:
    context.meta[DIRECTORY_KEY] = not_empty(context, option, value)


def _address_or_lease(context: click.Context, option: click.Parameter, value: str | None) -> str | None:
    """Return ``--lighthouse``, or else the address that the job has written to ``--checkpoint-dir``.

    That option is eager, so click has already stored its value in ``context.meta``.
    """
    if not (directory := context.meta.get(DIRECTORY_KEY)):
        return not_empty(context, option, value)
    if value is not None:
        raise UsageError("--lighthouse and --checkpoint-dir both select a lighthouse; remove one")
    if context.command.name in ("status", "drain"):  # which also work without a lighthouse
        return None
    from procguard.lighthouse.lease import find_lighthouse
    from procguard.snapshots.storage.locations import locate

    try:
        return str(find_lighthouse(locate(directory)))
    except LighthouseUnreachable:
        if context.command.name != "report":  # which reads the stored report instead
            raise
        return None


def lighthouse_option(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--lighthouse``, and ``--checkpoint-dir``, which supplies its value."""
    command = click.option(
        "--checkpoint-dir",
        metavar="DIR",
        is_eager=True,
        expose_value=False,
        callback=_remember_directory,
        help="Select the procguard-run job with this checkpoint directory or bucket URL.",
    )(command)
    return click.option(
        "--lighthouse",
        metavar="ADDRESS",
        callback=_address_or_lease,
        help=f"Lighthouse address, as host:port.  [default: {LIGHTHOUSE}, or localhost:{LIGHTHOUSE_PORT}]",
    )(command)


keys_option = click.option(
    "--keys",
    metavar="PATH",
    callback=not_empty,
    help="Key file or key directory for the lighthouse.  [default: PROCGUARD_KEYS]",
)
timeout_option = click.option(
    "--timeout", default="5", metavar="SECONDS", help="Time to wait for a response.  [default: 5]"
)


@click.command(epilog=TARGET_HELP)
@guard_option
@guard_flags
@lighthouse_option
@click.option(
    "--job", default="", metavar="ID", callback=not_empty, help="Show only this job (lighthouse only)."
)
@keys_option
@click.option("--watch", is_flag=True, help="Refresh continuously until Ctrl-C.")
@click.option(
    "--json", "json_wanted", is_flag=True, help="Print one JSON object, or one per line with --watch."
)
@timeout_option
def status(
    *,
    guard: bool,
    config: str | None,
    socket: str | None,
    lighthouse: str | None,
    job: str,
    keys: str | None,
    watch: bool,
    json_wanted: bool,
    timeout: str,
) -> None:
    """Show a job's progress, a guard's workers, or a lighthouse's replicas and quorum.

    With --checkpoint-dir, this works on any host that has the directory. If the job is not running, it shows
    how the job ended or when it was last seen, and exits with an error.
    """
    directory = click.get_current_context().meta.get(DIRECTORY_KEY)
    of_lighthouse = {"--checkpoint-dir": directory, "--lighthouse": lighthouse, "--job": job, "--keys": keys}
    found = choose_guard(
        {"--guard": guard, "--config": config, "--socket": socket}, of_lighthouse, config, socket
    )
    if found:
        from procguard.guard.cli.guard_verbs import show_status

        show_status(found, timeout, watch=watch, json_wanted=json_wanted)
        return
    if directory:
        from procguard.cli.job_status import show_job

        show_job(directory, job, keys, timeout, watch=watch, json_wanted=json_wanted)
        return
    from procguard.cli.lighthouse_status import show

    try:
        show(lighthouse, job, keys, timeout, watch=watch, json_wanted=json_wanted)
    except LighthouseUnreachable as error:
        if lighthouse or lighthouse_env_is_set():
            raise
        raise LighthouseUnreachable(f"{NO_GUARD}: {error}") from None
    if not json_wanted and not lighthouse and _local_guard_is_running():
        click.echo("\nA local guard is also running: procguard status --guard", err=True)


@click.command(epilog=TARGET_HELP)
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@guard_option
@guard_flags
@click.option(
    "--signal",
    "signal_name",
    metavar="NAME",
    callback=not_empty,
    help="Signal to send to the worker's processes (guard only).  [default: KILL]",
)
@lighthouse_option
@click.option(
    "--job",
    default="",
    metavar="ID",
    callback=not_empty,
    help="Job of the replica, if its name is ambiguous.",
)
@keys_option
@click.option("--json", "json_wanted", is_flag=True, help="Print one JSON object.")
@timeout_option
def kill(
    *,
    names: tuple[str, ...],
    guard: bool,
    config: str | None,
    socket: str | None,
    signal_name: str | None,
    lighthouse: str | None,
    job: str,
    keys: str | None,
    json_wanted: bool,
    timeout: str,
) -> None:
    """Send a signal to workers, or evict a replica.

    The guard treats a killed worker as failed and recovers it. Use `procguard stop` to keep a worker stopped.

    Evicting a replica does not signal its process. The other replicas continue, and the evicted replica must
    rejoin. Requires --checkpoint-dir or an operator key.
    """
    found = choose_guard(
        {"--guard": guard, "--config": config, "--socket": socket, "--signal": signal_name},
        {"--lighthouse": lighthouse, "--job": job, "--keys": keys},
        config,
        socket,
    )
    if found:
        from procguard.guard.cli.guard_verbs import kill_workers

        kill_workers(found, names, signal_name or "KILL", timeout, json_wanted=json_wanted)
        return
    from procguard.cli.lighthouse_kill import evict_replica

    if len(names) > 1:
        raise UsageError(f"a lighthouse evicts one replica at a time, but {len(names)} were given")
    try:
        directory = click.get_current_context().meta.get(DIRECTORY_KEY)
        evict_replica(
            names[0], job, lighthouse, keys, timeout, json_wanted=json_wanted, checkpoint_dir=directory
        )
    except ProcGuardError as error:
        if lighthouse or lighthouse_env_is_set():
            raise
        raise type(error)(f"{NO_GUARD}: {error}") from None
