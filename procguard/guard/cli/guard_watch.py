"""``procguard status --watch`` for a guard (the process supervisor).

On a terminal, ``rich`` draws the status full-screen, like ``top``. Without a terminal, or with ``--json``,
the status is printed again whenever something other than elapsed time or resource usage changes.

Polling continues if the guard stops responding, because it may be restarting.
"""

from __future__ import annotations

import json
import signal
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import Any, Protocol

import click

from procguard.errors import GuardError
from procguard.guard.cli.guard_table import (
    Style,
    StyledText,
    as_ansi,
    as_text,
    guard_lines,
    without_volatile_fields,
)
from procguard.guard.control.client import ControlClient
from procguard.system.text import printable

INTERVAL_S = 0.5


class Screen(Protocol):
    """Displays snapshots of the guard's status."""

    def show(self, snapshot: Any, now: float) -> None:
        """Show a new snapshot. ``now`` is in Unix seconds."""
        ...

    def show_unreachable(self, error: str, now: float) -> None: ...


def watch_guard(client: ControlClient, *, json_wanted: bool) -> None:
    with suppress(KeyboardInterrupt):
        if json_wanted or not sys.stdout.isatty():
            watch(client, PrintedScreen(json_wanted), time.sleep)
        else:
            with _exit_on_sigterm(), live_screen() as screen:
                watch(client, screen, time.sleep)


def watch(
    client: ControlClient,
    screen: Screen,
    sleep: Callable[[float], None],
    clock: Callable[[], float] = time.time,
) -> None:
    """Poll the guard and display its status indefinitely.

    Raises:
        GuardError: The first request failed. Later errors are only displayed.
    """
    answered = False
    while True:
        try:
            snapshot = client.ask("status")
        except GuardError as error:
            if not answered:
                raise
            screen.show_unreachable(str(error), clock())
        else:
            answered = True
            screen.show(snapshot, clock())
        sleep(INTERVAL_S)


class PrintedScreen:
    """Prints each change as a table or a JSON line, and reports outages on stderr."""

    def __init__(self, json_wanted: bool) -> None:
        self._json_wanted = json_wanted
        self._shown: object = None
        self._is_unreachable = False

    def show(self, snapshot: Any, now: float) -> None:
        self._is_unreachable = False
        changed = without_volatile_fields(snapshot)
        if changed == self._shown:
            return
        if self._json_wanted:
            click.echo(json.dumps(snapshot))
        else:
            blank = "\n" if self._shown is not None else ""
            click.echo(f"{blank}{_time_of_day(now)}\n{as_text(guard_lines(snapshot, now))}")
        self._shown = changed

    def show_unreachable(self, error: str, now: float) -> None:
        if not self._is_unreachable:
            click.echo(f"{_time_of_day(now)} {error}; retrying", err=True)
        self._is_unreachable = True


@contextmanager
def live_screen(console: Any = None) -> Iterator[Screen]:
    """Yield a ``Screen`` that draws on the terminal's alternate screen."""
    from rich.console import Console
    from rich.live import Live
    from rich.text import Text

    console = console or Console(highlight=False)

    class LiveScreen:
        def __init__(self, live: Live) -> None:
            self._live = live
            self._snapshot: Any = None
            self._unreachable_since: float | None = None

        def show(self, snapshot: Any, now: float) -> None:
            self._snapshot = snapshot
            self._unreachable_since = None
            self._draw(now, f"{_time_of_day(now)}   Ctrl-C to quit")

        def show_unreachable(self, error: str, now: float) -> None:
            self._unreachable_since = self._unreachable_since or now
            since = _time_of_day(self._unreachable_since)
            self._draw(
                self._unreachable_since,
                f"NO RESPONSE since {since}; showing the last known state. {error}",
                Style.BAD,
            )

        def _draw(self, now: float, footer: str, style: Style = Style.DIM) -> None:
            width, height = console.size
            below_lines = 1 + len(footer) // max(width, 1)
            lines = guard_lines(self._snapshot, now, width, max(1, height - 1 - below_lines))
            text = Text.from_ansi(
                as_ansi([*lines, (), (StyledText(printable(footer), style),)]), overflow="fold"
            )
            self._live.update(text, refresh=True)

    with Live(console=console, screen=True, auto_refresh=False) as live:
        yield LiveScreen(live)


@contextmanager
def _exit_on_sigterm() -> Iterator[None]:
    """Turn SIGTERM into ``SystemExit``, so that the terminal is restored."""

    def handle_sigterm(number: int, frame: object) -> None:
        raise SystemExit(128 + number)

    before = signal.signal(signal.SIGTERM, handle_sigterm)
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, before)


def _time_of_day(now: float) -> str:
    return datetime.fromtimestamp(now).strftime("%H:%M:%S")
