"""Log files that another program, such as logrotate, deletes, renames or truncates while they are in use."""

from __future__ import annotations

import os
import shutil

import pytest

from procguard.core import ProcessManager
from procguard.process.log_file import LogFile
from procguard.process.output import open_log
from tests.harness.waiting import until

LIMIT = 16 << 10


def rename(path):
    path.rename(f"{path}-20260101")


def rename_and_create(path):
    rename(path)
    path.touch()


def remove_directory(path):
    shutil.rmtree(path.parent)


@pytest.fixture(params=["collapse", "truncate"])
def log_in_use(request, tmp_path, monkeypatch):
    """Yield a ``LogFile`` and its writer, with and without support for ``FALLOC_FL_COLLAPSE_RANGE``."""
    if request.param == "truncate":
        monkeypatch.setattr(open_log, "collapse_range", lambda *_: False)
    log = LogFile(tmp_path / "logs/w.log")
    log.path.parent.mkdir()
    log.path.write_bytes(b"earlier run\n")
    log.bytes_max = LIMIT
    with log.path.open("ab", buffering=0) as output:
        log.begin_run(output.fileno())
        log.reconcile()
        yield log, output
        log.end_run()


@pytest.mark.parametrize("rename_or_delete", [os.unlink, rename, rename_and_create, remove_directory])
def test_log_is_recreated_at_its_path_and_loses_no_output_after_it_is_renamed_or_deleted(
    log_in_use, rename_or_delete
):
    log, output = log_in_use
    offset, expected = log.read(None, 0).end, b""
    rename_or_delete(log.path)
    for batch in range(30):
        lines = b"".join(b"%d %d\n" % (batch, line) for line in range(1000))
        output.write(lines)
        assert log.read(offset + len(expected), 1 << 20).content == lines
        assert os.fstat(output.fileno()).st_size <= LIMIT + offset
        expected += lines
    output.write(b"last\n")
    log.end_run()
    assert log.path.read_bytes() == expected + b"last\n"
    if rename_or_delete in (rename, rename_and_create):
        assert log.path.with_name("w.log-20260101").read_bytes() == b"earlier run\n"


@pytest.mark.parametrize("rotate", [os.unlink, rename, lambda path: os.truncate(path, 0)])
def test_tail_returns_the_new_output_each_time_the_log_is_deleted_renamed_or_truncated(log_in_use, rotate):
    log, output = log_in_use
    for line in (b"third last\n", b"second\n", b"last\n"):
        rotate(log.path)
        output.write(line)
        assert log.tail(100) == line


def test_workers_output_is_recovered_if_its_log_was_deleted_while_no_process_manager_ran(tmp_path):
    """A ``ProcessManager`` closes and leaves its worker running, and a new one then adopts that worker."""
    settings = {"command": ["sh", "-c", "echo hello; exec sleep 200"]}
    earlier = ProcessManager(tmp_path)
    earlier.register_worker_config("w", settings)
    earlier.start_worker("w")
    earlier.close(stop=False)
    (tmp_path / "logs/w.log").unlink()
    with ProcessManager(tmp_path) as manager:
        manager.register_worker_config("w", settings)
        manager.adopt()
        until(lambda: manager.read_log("w", "stdout").content == b"hello\n", "the output is back")
