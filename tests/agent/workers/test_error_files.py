"""Writing and reading error files, the JSON files that hold a worker's uncaught exception.

As in torchelastic, the ``@record`` decorator writes the file to the path in ``TORCHELASTIC_ERROR_FILE``.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from procguard.agent.workers.error_files import read_error, record


def test_the_record_decorator_writes_an_error_file_with_the_exception_message_and_traceback(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "error.json"
    monkeypatch.setenv("TORCHELASTIC_ERROR_FILE", str(path))

    @record
    def fails() -> None:
        raise ValueError("too hot")

    with pytest.raises(ValueError, match="too hot"):
        fails()
    error = read_error(path)
    assert error is not None
    assert error.message == "ValueError: too hot"
    assert 'raise ValueError("too hot")' in error.traceback
    assert "return function(" not in error.traceback, "the decorator's frame is omitted"
    assert error.written_at == path.stat().st_mtime


def test_the_record_decorator_reraises_the_exception_if_no_error_file_is_set(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("TORCHELASTIC_ERROR_FILE", raising=False)
    with pytest.raises(ZeroDivisionError):
        record(lambda: 1 / 0)()


@pytest.mark.parametrize(
    "content",
    [
        b'{"message": {"mess',
        b"[]",
        b"\xff\xfe",
        b'{"message": 3}',
        b'{"message": {"extraInfo": 1}}',
        b"[" * 100_000,
    ],
)
def test_a_truncated_or_invalid_error_file_is_reported_as_unreadable(tmp_path: Path, content: bytes) -> None:
    path = tmp_path / "error.json"
    path.write_bytes(content)
    error = read_error(path)
    assert error is not None
    assert "cannot be read" in error.message


def test_reading_a_missing_or_empty_error_file_returns_none(tmp_path: Path) -> None:
    assert read_error(tmp_path / "error.json") is None
    (tmp_path / "error.json").touch()
    assert read_error(tmp_path / "error.json") is None


def test_the_message_in_an_error_file_may_be_a_plain_string(tmp_path: Path) -> None:
    path = tmp_path / "error.json"
    path.write_text(json.dumps({"message": "lost a GPU", "timestamp": 1}), encoding="utf-8")
    error = read_error(path)
    assert error is not None
    assert error.message == "lost a GPU"
