"""Posts events to an HTTP endpoint from a background thread."""

from __future__ import annotations

import html
import json
import logging
import re
import threading
import urllib.error
import urllib.request
from collections.abc import Callable, Mapping
from functools import partial
from hashlib import sha256
from http.client import HTTPException
from typing import Any
from urllib.parse import urlsplit

from procguard.containment.parts import ALERTS
from procguard.system.threads import JobThread

PENDING_MAX = 1000
"""The queue limit. Further events are dropped."""
REQUEST_TIMEOUT_S = 5.0
RETRY_DELAYS_S = (1.0, 5.0)
CLOSE_TIMEOUT_S = 1.0
HEADERS = {"Content-Type": "application/json", "User-Agent": "ProcGuard"}
"""Discord rejects the default agent of urllib."""
CONTENT_CHARS_MAX = 1_900
"""Discord rejects a message of more than 2,000 characters."""
_MARKDOWN = re.compile(r"[\\*_~`|<>\[\]]|^[#-]", re.MULTILINE)

_log = logging.getLogger(__name__)


def url_digest(url: str) -> str:
    """Return a text by which two processes can compare their URLs without revealing them."""
    return sha256(url.encode()).hexdigest() if url else ""


class _NoRedirect(urllib.request.HTTPRedirectHandler):
    """Treats a redirect as an error. urllib would follow it with a GET, silently losing the POST body."""

    def redirect_request(self, *arguments: object) -> None:
        return None


class Webhook:
    """Delivers events as JSON, in order. ``send`` never blocks and never raises for an unreachable endpoint.

    Log messages show only the host, because webhook URLs often contain a secret.
    """

    def __init__(self, url: str, retry_delays_s: tuple[float, ...] = RETRY_DELAYS_S) -> None:
        self._url = url
        self._host = urlsplit(url).hostname
        self._retry_delays_s = retry_delays_s
        self._slots = threading.Semaphore(PENDING_MAX)
        self._closed = threading.Event()
        self._thread = JobThread("procguard-webhook")
        self.dropped = 0
        """The number of events dropped because the queue was full."""

    def send(self, event: Mapping[str, Any], on_done: Callable[[bool], None] | None = None) -> None:
        """Queue an event for delivery. ``on_done`` learns on another thread whether it was accepted.

        The ``text`` field is escaped for Slack, and an unescaped copy is added as ``plain_text``.
        Discord shows ``content``, in which Markdown is escaped. If the queue is full, the event is dropped
        without a call of ``on_done``.
        """
        if isinstance(text := event.get("text"), str):
            # Slack reads <...> as a mention or a link even if formatting is off.
            slack = {"text": html.escape(text, quote=False), "mrkdwn": False}
            content = _MARKDOWN.sub(r"\\\g<0>", text)
            discord = {"content": content[:CONTENT_CHARS_MAX], "allowed_mentions": {"parse": []}}
            event = {**event, **slack, **discord, "plain_text": text}
        if self._slots.acquire(blocking=False):
            self._thread.call(partial(self._deliver, json.dumps(event, default=str).encode(), on_done))
            return
        self.dropped += 1
        if self.dropped % PENDING_MAX == 1:
            _log.warning("The webhook at %s is too slow; %d events were dropped", self._host, self.dropped)

    def flush(self, timeout_s: float) -> None:
        """Wait for the pending events, including their retries."""
        done = threading.Event()
        self._thread.call(done.set)
        if not done.wait(timeout_s):
            _log.warning(
                "The webhook at %s did not accept the last events within %g s", self._host, timeout_s
            )

    def close(self) -> None:
        """Stop retrying, and wait briefly for the pending events."""
        self._closed.set()
        self._thread.close(CLOSE_TIMEOUT_S)

    @ALERTS.function(even_if_off=True)
    def _deliver(self, body: bytes, on_done: Callable[[bool], None] | None = None) -> None:
        try:
            problem = self._post(body)
            for delay_s in self._retry_delays_s:
                if not problem or self._closed.wait(delay_s):
                    break
                problem = self._post(body)
            if problem:
                _log.warning("Cannot deliver an event to %s: %s. Check --webhook-url", self._host, problem)
            if on_done is not None:
                on_done(not problem)
        finally:
            self._slots.release()

    def _post(self, body: bytes) -> str:
        """POST ``body``. Return an error message, or "" on success."""
        request = urllib.request.Request(self._url, body, HEADERS)
        try:
            urllib.request.build_opener(_NoRedirect).open(request, timeout=REQUEST_TIMEOUT_S).close()
        except urllib.error.HTTPError as error:
            error.close()
            return f"HTTP status {error.code}"
        except OSError as error:
            return str(error)
        except (HTTPException, ValueError) as error:  # omit the exception text, which may contain the URL
            return type(error).__name__
        return ""
