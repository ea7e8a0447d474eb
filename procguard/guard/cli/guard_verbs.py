"""The subcommands that control a running guard (ProcGuard's process supervisor).

These are ``start``, ``stop``, ``restart``, ``reload``, ``logs``, ``tasks``, ``events``, and the guard
variants of ``status`` and ``kill``. Each sends a request over the guard's socket and prints text or JSON.
``start`` and ``stop`` are idempotent. The exit code is 0 on success, 1 if the guard failed or did not
respond, and 2 for a usage error.
"""

from __future__ import annotations

import json
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import closing, suppress
from pathlib import Path
from typing import Any, TypeVar

import click

from procguard.env import parse_seconds
from procguard.errors import GuardError, UsageError
from procguard.guard.cli.find_guard import find_guard, guard_flags
from procguard.guard.cli.guard_table import as_ansi, as_text, event_line, guard_lines, task_rows
from procguard.guard.control.client import ControlClient
from procguard.system.signals import signal_name, signal_number
from procguard.system.text import printable, table

WORKER_COMMAND_TIMEOUT_S = 300.0
"""The default timeout for commands that may wait for workers to stop."""
POLL_S = 0.2
EVENTS_PER_POLL_MAX = 1_000

C = TypeVar("C", bound=Callable[..., Any])

# --- shared options and helpers


def _timeout_flag(default_s: float) -> Callable[[C], C]:
    return click.option(
        "--timeout",
        default=f"{default_s:g}",
        metavar="SECONDS",
        help=f"Time to wait for a response.  [default: {default_s:g}]",
    )


_json_flag = click.option("--json", "json_wanted", is_flag=True, help="Print JSON.")
_workers_argument = click.argument("names", metavar="WORKER...", nargs=-1)
_all_flag = click.option("--all", "all_workers", is_flag=True, help="Apply to all workers.")


def _client(socket_path: Path, timeout: str) -> ControlClient:
    try:
        timeout_s = parse_seconds(timeout).total_seconds()
    except UsageError as error:
        raise UsageError(f"--timeout: {error}") from None
    return ControlClient(socket_path, timeout_s)


def _print_json(value: object, one_line: bool = False) -> None:
    click.echo(json.dumps(value, indent=None if one_line else 2))


# --- commands that change state


def _selected_workers(command: str, names: Sequence[str], all_workers: bool) -> list[str] | None:
    if all_workers and names:
        raise UsageError(f"--all cannot be combined with a worker name ({names[0]}); remove one")
    if not all_workers and not names:
        raise UsageError(
            f"no workers specified; use `procguard {command} WORKER...` or --all. Run `procguard "
            "status` to list workers"
        )
    return None if all_workers else list(names)


def _print_results(
    outcome: Mapping[str, bool],
    success_text: str,
    failure_text: str,
    json_wanted: bool,
    details_by_worker: Mapping[str, str] | None = None,
) -> None:
    """Print one line per worker, and exit with code 1 if the command failed for any of them.

    ``outcome`` maps each worker ID to whether the command succeeded.
    """
    details_by_worker = details_by_worker or {}
    if json_wanted:
        _print_json(outcome)
    else:
        for name, ok in outcome.items():
            remark = f"; {details_by_worker[name]}" if name in details_by_worker else ""
            click.echo(f"{name}: {success_text}{remark}" if ok else f"{name}: {failure_text}", err=not ok)
        if not outcome:
            click.echo("This guard has no workers")
    if not all(outcome.values()):
        raise SystemExit(1)


def _run_worker_command(
    command: str, success_text: str, failure_text: str, options: dict[str, Any], **request_args: object
) -> None:
    """Send ``command`` to the guard and print the result for each worker.

    ``options`` holds the parsed command-line options. ``request_args`` are passed on to the guard.
    """
    ids = _selected_workers(command, options["names"], options["all_workers"])
    with _client(find_guard(options["config"], options["socket"]), options["timeout"]) as client:
        asked_at = time.time()
        outcome = client.ask(command, ids=ids, **request_args)
        details_by_worker = {} if options["json_wanted"] else _stop_details(client, asked_at)
    _print_results(outcome, success_text, failure_text, options["json_wanted"], details_by_worker)


def _stop_details(client: ControlClient, since: float) -> dict[str, str]:
    """Return how each worker was stopped (e.g. by SIGKILL), if it exited at or after the time ``since``."""
    try:
        workers = client.ask("status")["workers"]
    except GuardError:  # the stop details are optional, and the guard may have exited by now
        return {}
    exits = {worker["worker_id"]: worker.get("last_exit") or {} for worker in workers}
    details = {}
    for name, last_exit in exits.items():
        if last_exit.get("kind") == "operator" and (last_exit.get("at") or 0) >= since:
            _, _, remark = last_exit["text"].partition(": ")
            if remark:
                details[name] = printable(remark)
    return details


def _worker_command_options(command: Callable[..., Any]) -> Callable[..., Any]:
    for option in (
        _timeout_flag(WORKER_COMMAND_TIMEOUT_S),
        _json_flag,
        guard_flags,
        _all_flag,
        _workers_argument,
    ):
        command = option(command)
    return command


@click.command()
@_worker_command_options
def start(**options: Any) -> None:
    """Start workers, including those that reached their restart limit.

    Running workers are not affected.
    """
    _run_worker_command("start", "running", "not running; see `procguard status`", options)


@click.command()
@_worker_command_options
@click.option("--force", is_flag=True, help="Send SIGKILL immediately, ignoring stop_timeout.")
def stop(*, force: bool, **options: Any) -> None:
    """Stop workers and their child processes.

    The workers remain stopped until you start them.
    """
    failure_text = "some processes are still running; see `procguard status`"
    _run_worker_command("stop", "stopped", failure_text, options, force=force)


@click.command()
@_worker_command_options
def restart(**options: Any) -> None:
    """Restart workers.

    A manual restart does not count toward max_restarts.
    """
    _run_worker_command("restart", "restarted", "not running; see `procguard status`", options)


@click.command()
@guard_flags
@_json_flag
@_timeout_flag(WORKER_COMMAND_TIMEOUT_S)
def reload(*, config: str | None, socket: str | None, json_wanted: bool, timeout: str) -> None:
    """Reload the guard's configuration file.

    Added workers are started, removed workers are stopped, and changed workers are restarted. Other workers
    keep running. If the file is invalid, nothing changes.
    """
    with _client(find_guard(config, socket), timeout) as client:
        try:
            outcome = client.ask("reload")
        except UsageError as error:
            click.echo(str(error), err=True)  # same format as `procguard check-config`
            raise SystemExit(2) from None
    if json_wanted:
        _print_json(outcome)
    else:
        _print_reload(outcome)
    if outcome["troubles"]:  # an error message for each worker that could not be updated
        raise SystemExit(1)


def _print_reload(outcome: Mapping[str, Any]) -> None:
    troubles = outcome["troubles"]
    for name, what in outcome["workers"].items():
        click.echo(f"{name}: {troubles.get(name, what)}", err=name in troubles)
    if not outcome["workers"]:
        click.echo("This guard has no workers")
    for key in outcome["needs_restart"]:
        click.echo(f"{key}: requires a guard restart", err=True)


def kill_workers(
    socket_path: Path, names: Sequence[str], signal: str, timeout: str, *, json_wanted: bool
) -> None:
    """Run ``procguard kill`` against a guard."""
    number = signal_number(signal, "--signal")
    try:
        with _client(socket_path, timeout) as client:
            outcome = client.ask("kill", ids=list(names), signal=str(number))
    except UsageError as error:
        # ``kill`` also evicts replicas, so a name that the guard does not know may be a replica's.
        if "no worker" not in str(error):
            raise
        raise UsageError(f"{error} (To evict a replica, specify --lighthouse)") from None
    _print_results(outcome, f"received {signal_name(number)}", "not running; no signal was sent", json_wanted)


# --- read-only commands


def show_status(socket_path: Path, timeout: str, *, watch: bool, json_wanted: bool) -> None:
    """Run ``procguard status`` against a guard."""
    with _client(socket_path, timeout) as client:
        if watch:
            from procguard.guard.cli.guard_watch import watch_guard

            watch_guard(client, json_wanted=json_wanted)
            return
        snapshot = client.ask("status")
    if json_wanted:
        _print_json(snapshot)
    else:
        width = width_of_terminal()
        lines = guard_lines(snapshot, time.time(), width)
        click.echo(as_ansi(lines) if width else as_text(lines))


def width_of_terminal() -> int | None:
    """Return the terminal width, or None if stdout is not a terminal."""
    if not sys.stdout.isatty():
        return None
    import shutil

    return shutil.get_terminal_size().columns or 80  # Python 3.10 reports 0 for an unknown size


@click.command()
@guard_flags
@_json_flag
@_timeout_flag(5)
def tasks(*, config: str | None, socket: str | None, json_wanted: bool, timeout: str) -> None:
    """Show assigned and queued tasks."""
    with _client(find_guard(config, socket), timeout) as client:
        assigned = client.ask("tasks")
    if json_wanted:
        _print_json(assigned)
        return
    rows = task_rows(assigned)
    click.echo("\n".join(table([("TASK", "WORKER"), *rows])) if rows else "No tasks")


@click.command()
@click.option("-f", "--follow", is_flag=True, help="Follow new events until Ctrl-C, across guard restarts.")
@click.option("-n", "--lines", "count", default=20, type=click.IntRange(0, 1000), show_default=True)
@guard_flags
@click.option("--json", "json_wanted", is_flag=True, help="Print one JSON object per line.")
@_timeout_flag(5)
def events(
    *, follow: bool, count: int, config: str | None, socket: str | None, json_wanted: bool, timeout: str
) -> None:
    """Show recent starts, exits, recoveries, and commands."""

    def show(batch: Sequence[Mapping[str, Any]]) -> None:
        for event in batch:
            if json_wanted:
                _print_json(event, one_line=True)
            else:
                click.echo(event_line(event))

    with _client(find_guard(config, socket), timeout) as client:
        batch = client.ask("events", after_seq=None, count=count)
        show(batch)
        if follow:
            with suppress(KeyboardInterrupt):
                after_seq = batch[-1]["seq"] if batch else _last_seq(client)
                for more in new_events(client, after_seq, time.sleep):
                    show(more)


def _last_seq(client: ControlClient) -> int:
    latest = client.ask("events", after_seq=None, count=1)
    return int(latest[-1]["seq"]) if latest else 0


def new_events(
    client: ControlClient, after_seq: int, sleep: Callable[[float], None]
) -> Iterator[Sequence[Mapping[str, Any]]]:
    """Yield new events indefinitely, across guard restarts. Each outage is reported once on stderr."""
    guard_pid = client.guard_pid
    unreachable = False
    while True:
        try:
            batch = client.ask("events", after_seq=after_seq, count=EVENTS_PER_POLL_MAX)
        except GuardError as error:
            if not unreachable:
                click.echo(f"{error}; retrying", err=True)
            unreachable = True
        else:
            if unreachable:
                click.echo(f"Reconnected to the guard (pid {client.guard_pid})", err=True)
            unreachable = False
            if client.guard_pid != guard_pid:  # sequence numbers start over when the guard restarts
                guard_pid = client.guard_pid
                after_seq = 0
                continue
            if batch:
                after_seq = int(batch[-1]["seq"])
                yield batch
        sleep(POLL_S)


# --- logs


@click.command()
@click.argument("name", metavar="WORKER")
@click.option(
    "-f", "--follow", is_flag=True, help="Follow output until Ctrl-C, across rotations and restarts."
)
@click.option(
    "-n",
    "--lines",
    "count",
    default=50,
    type=click.IntRange(0),
    show_default=True,
    help="Number of lines per stream.",
)
@click.option("--stdout", "stream", flag_value="stdout", help="Show only stdout.")
@click.option("--stderr", "stream", flag_value="stderr", help="Show only stderr.")
@guard_flags
@click.option("--json", "json_wanted", is_flag=True, help="Print one JSON object per line.")
@_timeout_flag(5)
def logs(
    name: str,
    *,
    follow: bool,
    count: int,
    stream: str | None,
    config: str | None,
    socket: str | None,
    json_wanted: bool,
    timeout: str,
) -> None:
    """Show a worker's recent stdout and stderr."""
    from procguard.guard.cli.follow_logs import LogPrinter, follow_logs, log_paths

    with _client(find_guard(config, socket), timeout) as client:
        paths = log_paths(client, name, stream)
        with closing(LogPrinter(name, paths, count, follow=follow, json_wanted=json_wanted)) as printer:
            printer.print_new()
            if follow:
                with suppress(KeyboardInterrupt):
                    follow_logs(client, name, stream, printer, time.sleep)
