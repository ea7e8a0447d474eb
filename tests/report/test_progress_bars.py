"""A console line begins on a line of its own, on each kind of stream."""

from __future__ import annotations

import fcntl
import logging
import os
import struct
import termios

import pytest

from procguard.hook import progress_bars
from procguard.system.logs import log_output


def log(fd):
    with log_output("%(message)s", "WARNING", fd, shared_after=0):
        logging.getLogger("procguard").warning("event")


@pytest.mark.parametrize("before", [b"50%", b"50%\n"])
def test_a_file_gets_a_newline_only_if_it_lacks_one(tmp_path, before):
    with (tmp_path / "log").open("wb", buffering=0) as file:
        file.write(before)
        log(file.fileno())
    assert (tmp_path / "log").read_bytes() == b"50%\nevent\n"


@pytest.mark.parametrize("has_bar", [False, True])
@pytest.mark.integration
def test_a_pipe_gets_a_newline_only_if_a_worker_draws_on_it(tmp_path, monkeypatch, has_bar):
    tqdm = pytest.importorskip("tqdm").tqdm
    monkeypatch.setattr(tqdm, "monitor_interval", 0)
    monkeypatch.setenv("PROCGUARD_LAUNCH_DIRECTORY", str(tmp_path))
    reading, writing = os.pipe()
    with open(reading, "rb") as pipe, open(writing, "w") as stream:
        with tqdm(file=stream, bar_format="50%", disable=not has_bar):
            progress_bars.mark_streams()
            log(writing)
            output = pipe.read1()
        assert output == b"\r50%\n" * has_bar + b"event\n"


def test_a_terminal_gets_one_row_of_spaces():
    screen, terminal = os.openpty()
    with open(screen, "rb") as output, open(terminal, "wb"):
        fcntl.ioctl(terminal, termios.TIOCSWINSZ, struct.pack("4H", 24, 20, 0, 0))
        log(terminal)
        assert output.readline() == b" " * 20 + b"\revent\r\n"
