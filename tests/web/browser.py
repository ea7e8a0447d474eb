"""Headless Chromium from Debian, driven by Playwright, and a check that both are installed."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from urllib.parse import urlsplit

DEADLINE_MS = 60_000
"""The deadline for actions that take a fraction of a second on an idle machine."""
NAMES = ("chromium", "chromium-browser", "google-chrome")


def missing() -> str:
    """Return why no browser is available, or an empty string if one is."""
    try:
        import playwright.sync_api  # noqa: F401
    except ImportError:
        return "playwright is not installed: pip install '.[test]'"
    return "" if any(map(shutil.which, NAMES)) else "there is no chromium: apt-get install chromium"


@contextmanager
def chromium() -> Iterator[Any]:
    """Yield a browser. While it is open, this thread cannot run another event loop."""
    from playwright.sync_api import sync_playwright

    path = next(filter(None, map(shutil.which, NAMES)))
    as_root = ["--no-sandbox"] if os.geteuid() == 0 else []
    with sync_playwright() as driver:
        browser = driver.chromium.launch(executable_path=path, args=as_root)
        try:
            yield browser
        finally:
            browser.close()


@contextmanager
def page(browser: Any, **settings: Any) -> Iterator[Any]:
    """Yield a page in a new browser context.

    ``page.problems`` collects console errors and warnings, uncaught errors, and requests to other hosts.
    """
    context = browser.new_context(**{"viewport": {"width": 1440, "height": 900}, **settings})
    fresh = context.new_page()
    fresh.set_default_timeout(DEADLINE_MS)
    fresh.problems = problems = []

    def on_console_message(message: Any) -> None:
        if message.type in ("error", "warning"):
            problems.append(f"{message.type}: {message.text}")

    def on_request(request: Any) -> None:
        if urlsplit(request.url).hostname not in ("127.0.0.1", None):
            problems.append(f"request to another host: {request.url}")

    fresh.on("console", on_console_message)
    fresh.on("pageerror", lambda error: problems.append(f"uncaught: {error}"))
    fresh.on("request", on_request)
    try:
        yield fresh
    finally:
        context.close()
