"""Reads a run's output files into checksums that do not depend on the run's time or directory."""

from __future__ import annotations

import json
import os
import re
import zlib
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from procguard.rehearsal.records import Output
from procguard.rehearsal.tensor_files import file_checksum, leaves_of, tensors_in

TEXT_BYTES_MAX = 32 << 20
_LOG_NAME = re.compile(r"\.log$|tfevents|\.wandb$")
_TIME_WORDS = r"(?<![a-z])((run|wall)?time(stamp)?|sec(ond)?s?|elapsed|duration|eta|throughput)(?![a-z])"
_TIME_FIELD = re.compile(_TIME_WORDS, re.IGNORECASE)
_TIME_VALUE = re.compile(r"\d:\d\d\b|\d ?(s|ms|sec|seconds|min|minutes|[a-z]*/s)\b")
_OWN_FILE = re.compile(r"(^|/)(\.procguard|step-\d{9}\.dcp/)")


def read_outputs(out: Path) -> dict[str, Output]:
    """Return the files under ``out`` by their relative names, except for those that ProcGuard wrote."""
    outputs = {}
    for path in sorted(out.rglob("*")):
        name = str(path.relative_to(out))
        is_report = path.name == "report.html" and path.with_name(".procguard-report").exists()
        if path.is_file() and not is_report and not _OWN_FILE.search(name):
            outputs[name] = _read(path, out.parent)
    return outputs


def _read(path: Path, run_directory: Path) -> Output:
    if _LOG_NAME.search(path.name) or not os.access(path, os.R_OK):
        return Output({}, is_log=True)
    if (tensors := tensors_in(path)) is not None:
        return Output(tensors)
    if path.stat().st_size > TEXT_BYTES_MAX:
        with path.open("rb") as file:
            return Output({"its bytes": file_checksum(file, path.stat().st_size)})
    content = path.read_bytes().replace(os.fsencode(run_directory), b"")
    try:
        return _read_text(content.decode())
    except UnicodeDecodeError:
        return Output({"its bytes": zlib.crc32(content)})


def _read_text(text: str) -> Output:
    with suppress(ValueError, RecursionError):
        return Output(dict(_json_fields(json.loads(text))))
    # A resume repeats steps, and with them their lines.
    lines = list(dict.fromkeys(text.splitlines()))
    timed = [line for line in lines if _TIME_VALUE.search(line) or _TIME_FIELD.search(line)]
    has_time_column = lines[:1] == timed[:1] and not re.search(r"\s*[:=]|\s\d", "".join(timed[:1]))
    if timed and (has_time_column or 2 * len(timed) > len(lines)):
        return Output({}, is_log=True)
    skipped = set(timed)
    kept = [line for line in lines if line not in skipped]
    return Output({f"line {number}": zlib.crc32(line.encode()) for number, line in enumerate(kept, 1)})


def _json_fields(document: Any) -> Iterator[tuple[str, int]]:
    for name, value in leaves_of(document):
        is_time = _TIME_FIELD.search(name) or (isinstance(value, str) and _TIME_VALUE.search(value))
        if not is_time:
            yield name or "its value", zlib.crc32(ascii(value).encode())
