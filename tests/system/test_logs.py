"""The text and JSON log formats, log files, and the log writer, which never blocks the thread that logs."""

from __future__ import annotations

import json
import logging
import os
import re
import select
import stat
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.system import logs as log_lines
from procguard.system.logs import LineWriter, TextLines, log_file, log_output, printable
from tests.harness.waiting import DEADLINE_S

LOGGER = logging.getLogger("procguard.lighthouse.test")


class Pipe:
    """A pipe that is read only when the test chooses to."""

    def __init__(self) -> None:
        self.reading, self.writing = os.pipe()

    def end_reading(self) -> None:
        if self.reading >= 0:
            os.close(self.reading)
            self.reading = -1

    def read(self, deadline: float) -> bytes:
        remaining = deadline - time.monotonic()
        assert remaining > 0, "the expected output did not arrive"
        assert select.select([self.reading], [], [], remaining)[0], "nothing was written"
        return os.read(self.reading, 1 << 20)

    def text(self) -> str:
        """Close the write end and return all unread text."""
        os.close(self.writing)
        with open(self.reading, encoding="utf-8", closefd=False) as file:
            return file.read()


@pytest.fixture
def pipe() -> Iterator[Pipe]:
    pipe = Pipe()
    yield pipe
    pipe.end_reading()


def test_text_format_line_has_a_timestamp_the_level_and_the_message(pipe: Pipe) -> None:
    with log_output("text", "info", pipe.writing):
        LOGGER.debug("not this one")
        LOGGER.warning("Replica %s failed", "2", extra={"fields": {"job_id": "train"}})
    assert re.fullmatch(
        r"\d{4}-\d\d-\d\d \d\d:\d\d:\d\d\.\d{3} WARNING Replica 2 failed\n", pipe.text(), re.ASCII
    )


def test_json_lines_include_nonempty_extra_fields_and_the_traceback(pipe: Pipe) -> None:
    with log_output("json", "debug", pipe.writing):
        LOGGER.debug("one\ntwo", extra={"fields": {"job_id": "train", "replica_id": ""}})
        try:
            raise ValueError("three")
        except ValueError:
            LOGGER.exception("four")
    first, second = map(json.loads, pipe.text().splitlines())
    assert re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\d\.\d{3}Z", first.pop("ts"), re.ASCII)
    assert first == {"level": "debug", "event": "one\ntwo", "job_id": "train"}
    assert second["traceback"].endswith("ValueError: three")


def test_a_traceback_is_written_after_its_log_message(pipe: Pipe) -> None:
    with log_output("text", "info", pipe.writing):
        try:
            raise ValueError("three")
        except ValueError:
            LOGGER.exception("four")
    lines = pipe.text().splitlines()
    assert lines[0].endswith("ERROR   four")
    assert lines[-1] == "ValueError: three"


def test_newlines_and_control_characters_in_a_message_are_escaped(pipe: Pipe) -> None:
    writer = LineWriter(pipe.writing)
    writer.setFormatter(TextLines())
    fields = {"levelname": "INFO", "msg": "Replica %s joined", "args": ("a\n\x1b[2J\ud800é",)}
    # Pass the record directly to the writer, because pytest's log capture cannot encode the lone surrogate in
    # the message.
    writer.handle(logging.makeLogRecord(fields))
    writer.close()
    (line,) = pipe.text().splitlines()
    assert line.endswith(r"Replica a\n\x1b[2J\ud800é joined")
    assert printable("é plain") == "é plain"


def test_log_writer_drops_lines_while_its_pipe_is_full_and_later_logs_how_many(
    pipe: Pipe, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(log_lines, "LINES_WAITING_MAX", 10)
    writer = LineWriter(pipe.writing)
    writer.setFormatter(TextLines())
    line = logging.makeLogRecord({"levelname": "INFO", "msg": "x" * 32_768})
    # Log more lines than fit: the pipe holds two of them, and the writer's queue holds ten.
    for _ in range(100):
        writer.handle(line)
    seen, deadline = b"", time.monotonic() + DEADLINE_S
    while not (warning := re.search(rb"WARNING \D*(\d+) ", seen)):
        seen = seen[-100:] + pipe.read(deadline)
        writer.handle(line)
    assert int(warning[1]) > 0

    for _ in range(100):
        writer.handle(line)
    with monkeypatch.context() as patch:
        patch.setattr(log_lines, "LAST_LINES_S", 0.01)
        writer.close()
    pipe.end_reading()
    writer.close()
    os.close(pipe.writing)


def test_logging_to_a_closed_pipe_does_not_raise(pipe: Pipe) -> None:
    pipe.end_reading()
    with log_output("text", "info", pipe.writing):
        LOGGER.info("discarded")
    os.close(pipe.writing)


def test_no_log_line_is_lost_when_a_nonblocking_pipe_fills_up(pipe: Pipe) -> None:
    os.set_blocking(pipe.writing, False)
    seen, deadline = b"", time.monotonic() + DEADLINE_S
    with log_output("text", "info", pipe.writing):
        for _ in range(10):
            LOGGER.info("%s", "x" * 32_768)
        while seen.count(b"\n") < 10:
            seen += pipe.read(deadline)
    assert len(pipe.text()) == 0


def test_a_log_file_is_readable_only_by_its_owner(tmp_path: Path) -> None:
    with log_file(str(tmp_path / "logs" / "guard.log")):
        assert stat.S_IMODE((tmp_path / "logs" / "guard.log").stat().st_mode) == 0o600


def test_log_level_is_restored_when_the_log_writer_is_closed(pipe: Pipe) -> None:
    before = LOGGER.getEffectiveLevel()
    with log_output("text", "critical", pipe.writing):
        LOGGER.error("suppressed")
    assert (LOGGER.getEffectiveLevel(), pipe.text()) == (before, "")
