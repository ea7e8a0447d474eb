"""Finds the guard (the process supervisor) that a subcommand should connect to.

In order of precedence, the guard is selected by:

1. ``--socket PATH`` or ``--config FILE``.
2. The ``PROCGUARD_GUARD_SOCKET`` environment variable.
3. The registry of running guards, if it has exactly one entry for this user.

``--config`` matches on the path of the file, so it still works after an edit has made the file invalid.
Several guards can share a config file if its ``state_file`` setting contains an environment variable, as in
``${JOB}.json``. The caller's value of that variable then selects the guard.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Sequence
from datetime import datetime
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from procguard.env import GUARD_SOCKET, guard_folders, parse_path
from procguard.errors import ConfigError, GuardUnreachable, UsageError
from procguard.guard.control.client import user_name
from procguard.guard.control.registry import Entry, running_guards
from procguard.guard.control.socket_file import candidate_socket_paths, is_listening

GUARDS_SHOWN_MAX = 20
START_HINT = "Start one with `procguard --config FILE`"


def find_guard(config: str | None = None, socket: str | None = None) -> Path:
    """Return the socket path of the guard to connect to.

    If ``--socket`` or the environment selects a guard, return that guard's path, even if the guard is not
    running. If no guard is selected, return the path of the only running guard.

    Raises:
        UsageError: The options conflict, or several guards are running and none is selected.
        GuardUnreachable: No guard is running, or none is running with the ``--config`` file.
    """
    if found := selected_guard(config, socket):
        return found
    raise GuardUnreachable(
        f"no guard is running for this user ({_current_user()}). {START_HINT}, or use --socket PATH or "
        "--config FILE to select a guard that has a different user or /tmp directory"
    )


def selected_guard(config: str | None = None, socket: str | None = None) -> Path | None:
    """Like ``find_guard``, but returns None if nothing selects a guard and none is running."""
    if config and socket:
        raise UsageError("--config and --socket are mutually exclusive; remove one")
    if socket:
        return parse_path(socket)
    if config:
        return _find_by_config(parse_path(config))
    variable = GUARD_SOCKET.read(os.environ)
    return variable if isinstance(variable, Path) else sole_running_guard()


def sole_running_guard() -> Path | None:
    """Return the socket of this user's only guard, or None. Raises ``UsageError`` if several are running."""
    guards = running_guards(guard_folders())
    if len(guards) > 1:
        raise UsageError(
            f"{len(guards)} guards are running for this user ({_current_user()}); select one:\n"
            f"{_format_guard_list(guards)}"
        )
    return Path(guards[0].socket) if guards else None


def _format_guard_list(guards: Sequence[Entry], *, by_config: bool = True) -> str:
    served = Counter(guard.config for guard in guards)
    lines = []
    for guard in guards[:GUARDS_SHOWN_MAX]:
        since = datetime.fromtimestamp(guard.started_at).strftime("%Y-%m-%d %H:%M:%S")
        is_named = by_config and guard.config and served[guard.config] == 1
        flag = f"--config {guard.config}" if is_named else f"--socket {guard.socket}"
        lines.append(f"  {flag}   (pid {guard.pid}, since {since})")
    if len(guards) > GUARDS_SHOWN_MAX:
        lines.append(f"  and {len(guards) - GUARDS_SHOWN_MAX} more")
    return "\n".join(lines)


def _find_by_config(config: Path) -> Path:
    real_path = os.path.realpath(config)
    guards = [guard for guard in running_guards(guard_folders()) if guard.config == real_path]
    if guards and (guard := _select_by_state_file(guards, config)):
        return Path(guard.socket)
    # A guard may be missing from this user's registry, so also try the socket paths of its state file.
    places = candidate_socket_paths(configured_state_file(config), guard_folders())
    for socket_path in places:
        if is_listening(socket_path):
            return socket_path
    looked = f" (checked {places[0]})" if places else ""
    others = (
        f". Other guards that use this file:\n{_format_guard_list(guards, by_config=False)}" if guards else ""
    )
    raise GuardUnreachable(
        f"no guard is running with {config}{looked}. Start it with `procguard --config {config}`{others}"
    )


def _select_by_state_file(guards: Sequence[Entry], config: Path) -> Entry | None:
    from procguard.guard.config.loader import ConfigLoader  # imported lazily, because only --config needs it

    try:
        state_file = os.path.realpath(configured_state_file(config))
    except UsageError as error:  # the config file is invalid or uses an unset environment variable
        if len(guards) == 1:
            return guards[0]
        listed = _format_guard_list(guards, by_config=False)
        raise UsageError(
            f"{error}\n{len(guards)} guards are running with this file; select one:\n{listed}"
        ) from None
    for guard in guards:
        if guard.state_file == state_file:
            return guard
    # If no environment variable explains the other state file, the file was edited after the guard started.
    return guards[0] if len(guards) == 1 and not ConfigLoader(config).state_file_varies() else None


def configured_state_file(config: Path) -> Path:
    """Read the ``state.state_file`` setting from ``config`` without validating the other settings."""
    from procguard.guard.config.loader import ConfigLoader  # imported lazily, because only --config needs it

    try:
        return ConfigLoader(config).state_file()
    except ConfigError as error:
        raise UsageError(f"--config: {error}") from None


def _current_user() -> str:
    return user_name(os.geteuid())


def not_empty(context: click.Context, parameter: click.Parameter, value: str | None) -> str | None:
    """Reject an empty option value, so that ``--config "$UNSET"`` does not fall back to the default."""
    if value == "" and context.get_parameter_source(str(parameter.name)) is ParameterSource.COMMANDLINE:
        raise UsageError(f"{parameter.opts[0]} is empty; provide a value or omit the option")
    return value


def guard_flags(command: Callable[..., Any]) -> Callable[..., Any]:
    socket = click.option(
        "--socket",
        metavar="PATH",
        callback=not_empty,
        help=f"Control socket of the guard.  [default: {GUARD_SOCKET.name}]",
    )
    config = click.option(
        "--config",
        metavar="FILE",
        callback=not_empty,
        help="Configuration file of the guard.  [default: the only running guard]",
    )
    return config(socket(command))
