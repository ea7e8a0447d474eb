"""Reports an internal error: one console line, and a file with the traceback and the versions.

The processes of a node leave each line as a *note* in their launcher's temporary directory. So an error that
all ranks have is printed once, and the launcher can repeat it in its last line and in the job's report.
"""

from __future__ import annotations

import logging
import os
import re
import sys
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from .causes import PACKAGE, entries_of, is_from_signal_handler, is_internal, is_own, is_unrelated_to_value

DIRECTORY_VARIABLE = "PROCGUARD_ERROR_DIR"
HEADLINE = "ProcGuard had an internal error"
NOTE_SUFFIX = ".internal-error"
PACKAGES = ("procguard", "torch", "numpy", "transformers", "accelerate", "lightning", "deepspeed")
PARTS_WITHOUT_CONSOLE = ("lighthouse.", "listener.")
"""The launcher prints the lines of these processes."""
CHAIN_MAX = 8
MESSAGE_CHARS_MAX = 8_000
SECRET_CHARS_MIN = 8
_SECRET_NAME = re.compile("KEY|TOKEN|SECRET|PASS|CREDENTIAL|AUTH", re.IGNORECASE)
_SECRET_TEXT = re.compile(r"""\w+://\S+|\bb(['"]).*\1|(?=[\w+=-]*\d)[\w+=-]{20,}""")
"""Matches URLs, bytes, and long words with a digit."""

_log = logging.getLogger("procguard.containment")
reported: dict[str, str] = {}
"""The lines that this process knows, by a key that identifies the part and the place of the error."""


def record(error: BaseException, part: str, loss: str) -> None:
    """Report ``error``, unless this node has already done so. ``loss`` is a clause that states its cost."""
    summary = summarize(error)
    key = f"{part}.{zlib.crc32(ascii(summary).encode()):08x}"
    if key in reported:
        return
    reported[key] = ""
    directory = _launch_directory()
    note = os.path.join(directory, key + NOTE_SUFFIX) if directory else os.devnull
    if directory and not _claim(note):
        return
    path = ""
    try:
        path = _write_details(error, part)
        details = f"Please report it with {path} from {os.uname().nodename}"
    except OSError as problem:
        details = f"Its traceback could not be saved ({problem.strerror}); set {DIRECTORY_VARIABLE}"
    reported[key] = f"{HEADLINE} ({summary}): {loss}. {details}."
    with suppress(OSError), open(note, "w", encoding="utf-8", errors="backslashreplace") as file:
        file.write(reported[key])
    _log.warning("%s", reported[key])
    # This comes last, because it is slow, and a failing worker may be killed at any moment.
    if path:
        _append_versions(path)


def record_if_internal(error: BaseException, part: str, loss: str) -> None:
    """Like ``record``, for a handler that also receives the errors of the script or the system."""
    if is_internal(error):
        record(error, part, loss)


def record_background_error(error: BaseException) -> None:
    """Report an error that no caller will see, if it is ProcGuard's own."""
    record_if_internal(error, "background", "a background task has failed")


def record_unraisable(show: Callable[[Any], object], failure: Any) -> None:
    """Serve as ``sys.unraisablehook``, which gets the errors of finalizers and exit handlers."""
    show(failure)
    if failure.exc_value is not None and not sys.is_finalizing():  # by then, modules may be gone
        record_if_internal(failure.exc_value, "cleanup", "a cleanup has failed")


def record_failed_step(error: BaseException) -> None:
    """Report the error that fails a replica's step, if it is ProcGuard's own."""
    if is_unrelated_to_value(error):
        record(error, "training", "a step has failed")


def record_skipped_value(error: Exception) -> None:
    """Call from a handler that skips an unusual value of the script, so that it hides no bug or signal."""
    if is_from_signal_handler(error):
        raise error
    if is_unrelated_to_value(error):
        record(error, "state", "a value of the script is not saved or compared")


@contextmanager
def skipping_unusual_values() -> Iterator[None]:
    """Leave the block if it cannot examine a value, which must not end a healthy job."""
    try:
        yield
    except Exception as error:  # noqa: BLE001 - the script's objects can raise anything
        record_skipped_value(error)


def lines_by_part() -> dict[str, str]:
    """Return one line for each part that has had an error, in this launcher or in its workers."""
    directory = _launch_directory()
    with suppress(OSError):
        for name in os.listdir(directory):
            key, suffix = os.path.splitext(name)
            if suffix == NOTE_SUFFIX and not reported.get(key):
                with open(os.path.join(directory, name), encoding="utf-8", errors="replace") as file:
                    reported[key] = file.read()
                if reported[key] and key.startswith(PARTS_WITHOUT_CONSOLE):
                    _log.warning("%s", reported[key])
    return {key.partition(".")[0]: line for key, line in sorted(reported.copy().items()) if line}


def newest_lines(count: int) -> str:
    """Return the lines of this node's latest errors, newest first, and name the parts of all others."""
    lines_by_part()
    keys = [key for key, line in reversed(reported.copy().items()) if line]
    lines = [reported[key] for key in keys[:count]]
    if others := keys[count:]:
        names = ", ".join(sorted({key.partition(".")[0] for key in others}))
        lines.append(f"Earlier internal errors: {len(others)}, in {names}.")
    return " ".join(lines)


def summarize(error: BaseException) -> str:
    """Return the error's type and its place in ProcGuard. The message is left out, as it can hold secrets."""
    own = [entry for entry in entries_of(error) if is_own(entry.tb_frame)]
    if not own:
        return type(error).__name__
    path = own[-1].tb_frame.f_code.co_filename[len(PACKAGE) :]
    return f"{type(error).__name__} at procguard/{path}:{own[-1].tb_lineno}"


def _launch_directory() -> str:
    return os.environ.get("PROCGUARD_LAUNCH_DIRECTORY", "")


def _claim(note: str) -> bool:
    """Create an empty note. Return False if another process was first."""
    try:
        open(note, "xb").close()
    except OSError as error:
        return not isinstance(error, FileExistsError)
    return True


def _write_details(error: BaseException, part: str) -> str:
    # In a launcher, ``tempfile`` would choose the directory that is deleted at the exit.
    directory = os.environ.get(DIRECTORY_VARIABLE) or os.environ.get("TMPDIR") or "/tmp"
    os.makedirs(directory, exist_ok=True)
    path = os.path.abspath(os.path.join(directory, f"procguard-error-{os.urandom(6).hex()}.txt"))
    text = "\n".join([f"{HEADLINE} in: {part}", *_tracebacks(error), ""])
    with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "wb") as file:
        file.write(text.encode(errors="backslashreplace"))
    return path


def _append_versions(path: str) -> None:
    with suppress(OSError), open(os.open(path, os.O_WRONLY | os.O_APPEND), "w", encoding="utf-8") as file:
        print("", *_versions(), sep="\n", file=file)


def _versions() -> Iterator[str]:
    from importlib import metadata

    system = os.uname()
    yield f"Python {sys.version.split()[0]} on {system.sysname} {system.release} {system.machine}"
    for package in PACKAGES:
        with suppress(metadata.PackageNotFoundError):
            yield f"{package} {metadata.version(package)}"


def _tracebacks(error: BaseException | None) -> Iterator[str]:
    """Describe an error and its causes, without source lines, which can hold the script's secrets.

    The hook would take a call of the ``traceback`` module for an exception that the script has logged.
    """
    for index in range(CHAIN_MAX):
        if error is None:
            return
        yield "\nCaused by:" if index else "\nTraceback (most recent call last):"
        for entry in entries_of(error):
            code = entry.tb_frame.f_code
            yield f'  File "{code.co_filename}", line {entry.tb_lineno}, in {code.co_name}'
        message = ", ".join(argument for argument in error.args if isinstance(argument, str))
        # An error from another thread may hold its traceback as text, in which source lines are indented.
        message = re.sub(r"^ {4}.*\n", "", message, flags=re.MULTILINE)
        yield f"{type(error).__name__}: {_without_secrets(message)}"
        error = error.__cause__ or error.__context__


def _without_secrets(message: str) -> str:
    """Remove the values of environment variables and arguments, and whatever looks like a credential."""
    values = [*os.environ.values(), *(argument.split("=", 1)[-1] for argument in sys.argv[1:])]
    secrets = [value for value in values if len(value) >= SECRET_CHARS_MIN]
    secrets += [value for name, value in os.environ.items() if len(value) > 1 and _SECRET_NAME.search(name)]
    for secret in sorted(secrets, key=len, reverse=True):
        message = message.replace(secret, "***")
    return _SECRET_TEXT.sub("***", message[:MESSAGE_CHARS_MAX])
