"""Reads a run's output files into a form that does not depend on the run's time or directory.

A rehearsal compares these files between runs. Values and lines that look like times are set apart, and never
count as a difference. A *log* is not compared at all. It is a file that consists mostly of times, is named
like a log, or is unreadable. A value that begins with ``CHECKSUM`` stands for a tensor or for raw bytes.
"""

from __future__ import annotations

import json
import os
import re
import zipfile
import zlib
from collections.abc import Iterable, Sequence
from contextlib import suppress
from pathlib import Path

from msgspec.structs import replace

from procguard.rehearsal.records import CHECKSUM, Attempt, Output
from procguard.rehearsal.tensor_files import file_checksum, leaves_of, tensors_in
from procguard.system.files import exists, is_file

TEXT_BYTES_MAX = 32 << 20
_MODEL_NAME = re.compile(
    r"\.(bin|ckpt|distcp|gguf|h5|joblib|msgpack|npy|onnx|pickle|pkl|pt|pth|safetensors|tar)"
    r"(\.(bz2|gz|xz|zst))?$"
)
"""Such a file counts as a model even if only its bytes can be compared."""
_PICKLE_STARTS = (b"\x80\x02", b"\x80\x03", b"\x80\x04", b"\x80\x05")
_CACHE_NAME = re.compile(r"/(__pycache__|\.cache|\.triton|torchinductor_[^/]*)/|^/(dev|proc|sys)/|\.lock$")
_LOG_NAME = re.compile(r"\.log$|tfevents|\.wandb$")
_TIME_NAME = re.compile(
    r"(?<![a-z])((run|wall)?time(stamp)?|sec(ond)?s?|minutes|hours|elapsed|took|duration|eta|throughput)"
    r"(_m?s)?(?!\w)",
    re.IGNORECASE,
)
_TIME_VALUE = re.compile(r"\d:\d\d\b|\d ?(s|ms|sec|seconds|min|minutes|[a-z]*/s)\b")
_OWN_FILE = re.compile(r"(^|/)(\.procguard|step-\d{9}\.dcp/)")


def read_outputs(out: Path) -> dict[str, Output]:
    """Return the files under ``out`` by their relative names, except for those that ProcGuard wrote."""
    outputs = {}
    for path in sorted(out.rglob("*")):
        name = str(path.relative_to(out))
        is_report = path.name == "report.html" and exists(path.with_name(".procguard-report"))
        if is_file(path) and not is_report and not _OWN_FILE.search(name):
            outputs[name] = _read(path, out.parent)
    return outputs


def last_writes(attempts: Sequence[Attempt], out: Path) -> dict[str, int]:
    """Return the update after which each file was last written. Names are relative inside ``out``."""
    steps: dict[Path, int] = {}
    for attempt in attempts:
        for write in attempt.writes:
            steps[Path(write.path)] = attempt.step_after(write.updates)
    by_name = {}
    for path, step in steps.items():
        if not os.path.isfile(path):
            continue
        if path.is_relative_to(out):
            by_name[str(path.relative_to(out))] = step
        elif not path.is_relative_to(out.parent):
            by_name[str(path)] = step
    return by_name


def read_outputs_elsewhere(names: Iterable[str], out: Path) -> dict[str, Output]:
    """Return the files among the absolute paths. Call this before the next run replaces them.

    Only models are compared. Any other file counts as a log, because each run may have appended to it.
    """
    outputs = {}
    for path in (Path(name) for name in names if os.path.isabs(name)):
        may_be_model = _is_model_if_binary(path) or zipfile.is_zipfile(path)
        if may_be_model and (output := _read(path, out.parent)).has_tensors:
            outputs[str(path)] = output
        elif not _CACHE_NAME.search(str(path)):
            outputs[str(path)] = Output(is_log=True)
    return outputs


def _is_model_if_binary(path: Path) -> bool:
    if _MODEL_NAME.search(path.name):
        return True
    with suppress(OSError), path.open("rb") as file:
        return file.read(2) in _PICKLE_STARTS
    return False


def _read(path: Path, run_directory: Path) -> Output:
    if _LOG_NAME.search(path.name) or not os.access(path, os.R_OK):
        return Output(is_log=True)
    if (tensors := tensors_in(path)) is not None:
        # Lightning keys its best scores by the paths of their files.
        values = {name.replace(str(run_directory), ""): value for name, value in tensors.values.items()}
        has_tensors = any(value.startswith(CHECKSUM) for value in values.values())
        samples = {name: sample for name, sample in tensors.samples.items() if name in values}
        return replace(_from_values(values, has_tensors=has_tensors), samples=samples)
    is_model = _is_model_if_binary(path)
    if path.stat().st_size > TEXT_BYTES_MAX:
        with path.open("rb") as file:
            checksum = file_checksum(file, path.stat().st_size)
        return Output({"its bytes": f"{CHECKSUM}{checksum}"}, has_tensors=is_model)
    content = path.read_bytes().replace(os.fsencode(run_directory), b"")
    try:
        return _read_text(content.decode())
    except UnicodeDecodeError:
        return Output({"its bytes": f"{CHECKSUM}{zlib.crc32(content)}"}, has_tensors=is_model)


def _read_text(text: str) -> Output:
    with suppress(ValueError, RecursionError):
        return _from_values(
            {name or "its value": ascii(value) for name, value in leaves_of(json.loads(text))}
        )
    lines = text.splitlines()
    times = [line for line in lines if _TIME_VALUE.search(line) or _TIME_NAME.search(line)]
    if times:
        # A first line that names a time without a value is a table's header, so every row has a time.
        has_time_column = times[0] == lines[0] and not re.search(r"[:=]|\s\d", lines[0])
        if has_time_column or 2 * len(times) > len(lines):
            return Output(is_log=True)
    skipped = set(times)
    return Output(lines=[line for line in lines if line not in skipped], times=times)


def _from_values(values: dict[str, str], *, has_tensors: bool = False) -> Output:
    output = Output(has_tensors=has_tensors)
    for name, value in values.items():
        if not value.startswith(CHECKSUM) and (_TIME_NAME.search(name) or _TIME_VALUE.search(value)):
            output.times.append(value)
        else:
            output.parts[name] = value
    return output
