"""Escapes control characters in log messages, which can contain untrusted text from peers."""

from __future__ import annotations

import logging
from contextlib import suppress
from typing import Any

from procguard.system.text import printable


def escape_log_messages(*prefixes: str) -> None:
    """Escape the messages of all loggers whose names start with one of the prefixes.

    This wraps the log record factory. A formatter would not work because the application owns the handlers,
    and a filter would not apply to child loggers.
    """
    make_record = logging.getLogRecordFactory()

    def make_escaped_record(*args: Any, **kwargs: Any) -> logging.LogRecord:
        record = make_record(*args, **kwargs)
        if record.name and record.name.startswith(prefixes):
            with suppress(Exception):  # if formatting fails, the log handler reports the error later
                if not (message := record.getMessage()).isprintable():
                    record.msg = printable(message)
                    record.args = ()
        return record

    logging.setLogRecordFactory(make_escaped_record)
