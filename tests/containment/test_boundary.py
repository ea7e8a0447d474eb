"""What a boundary contains, what it lets through, and how it reports an error."""

from __future__ import annotations

import re
import signal
import sys
from functools import partial
from types import SimpleNamespace

import pytest

from procguard.containment import boundary, causes, error_log, parts
from procguard.containment.observers import Observers, check_disabled_names
from procguard.containment.parts import CONSOLE, SNAPSHOTS, WARNINGS
from procguard.env import parse_flag
from procguard.errors import ConfigError, ReplicaGroupLost, UsageError
from procguard.system.text import format_duration
from tests.harness.process import REPOSITORY


def fail(error):
    raise error


def bug():
    """Fail inside ProcGuard's own code."""
    format_duration(None)


def test_a_failed_observer_is_off_until_the_next_attempt_but_is_still_closed(internal_errors):
    calls = []
    failing = SimpleNamespace(event=bug, close=lambda: calls.append("closed"))
    observers = Observers()
    observers.add(WARNINGS, failing)
    observers.add(CONSOLE, SimpleNamespace(event=lambda: calls.append("other"), close=list))
    observers.notify(lambda observer: observer.event())
    failing.event = lambda: calls.append("repaired")
    observers.notify(lambda observer: observer.event())
    observers.close()
    parts.begin_attempt()
    observers.notify(lambda observer: observer.event())
    assert calls == ["other", "other", "closed", "repaired", "other"]
    assert len(internal_errors()) == 1


def test_a_saving_thread_runs_again_after_growing_pauses(internal_errors):
    pauses = []
    SNAPSHOTS.keep_running(
        bug, SimpleNamespace(wait=lambda pause_s: pauses.append(pause_s) or len(pauses) > 7)
    )
    assert pauses == [1, 2, 4, 8, 16, 32, 60, 60]
    assert len(internal_errors()) == 1


@pytest.mark.parametrize("error", [SystemExit(3), KeyboardInterrupt(), UsageError(), ReplicaGroupLost()])
def test_exits_bad_input_and_lost_peers_pass_through(error):
    with pytest.raises(type(error)):
        WARNINGS.call(fail, error)
    assert WARNINGS.is_on


def handler_that_drops_its_arguments(number, frame):
    del number, frame
    raise TimeoutError


def handler_that_removes_itself(*arguments):
    signal.signal(signal.SIGUSR2, signal.SIG_IGN)
    raise TimeoutError


@pytest.mark.parametrize("handler", [handler_that_drops_its_arguments, handler_that_removes_itself])
def test_the_exception_of_a_signal_handler_passes_through(handler, request):
    request.addfinalizer(partial(signal.signal, signal.SIGUSR2, signal.signal(signal.SIGUSR2, handler)))
    with pytest.raises(TimeoutError):
        WARNINGS.call(signal.raise_signal, signal.SIGUSR2)


def test_an_error_passes_through_only_if_the_gpu_is_broken(monkeypatch, internal_errors):
    stream = SimpleNamespace(query=partial(fail, RuntimeError("an illegal memory access")))
    cuda = SimpleNamespace(
        is_initialized=lambda: True, is_current_stream_capturing=bool, current_stream=lambda: stream
    )
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    with pytest.raises(RuntimeError, match="any text"):
        WARNINGS.call(fail, RuntimeError("any text"))
    stream.query = bool
    WARNINGS.call(fail, RuntimeError("any text"))
    assert len(internal_errors()) == 1


@pytest.mark.parametrize(
    ("function", "is_internal"), [(bug, True), (partial(parse_flag, "maybe"), False), (lambda: 1 / 0, False)]
)
def test_outside_a_boundary_only_an_unexpected_error_in_procguard_is_internal(function, is_internal):
    with pytest.raises((TypeError, UsageError, ZeroDivisionError)) as raised:
        function()
    assert causes.is_internal(raised.value) is is_internal


def test_the_line_names_a_file_with_the_traceback_and_no_secrets(monkeypatch, caplog, internal_errors):
    monkeypatch.setenv("API_TOKEN", "hunter")
    monkeypatch.setattr(sys, "argv", ["train.py", "--password=open-sesame"])
    secrets = ["hunter", "open-sesame", "https://example.com/hook", "hf_" + "a1" * 12, "b'raw'"]
    WARNINGS.call(fail, ValueError(f"cannot use {' '.join(secrets)}"))
    (line,) = caplog.messages
    with open(re.search(r"with (\S+)", line)[1], encoding="utf-8") as file:
        text = file.read()
    assert internal_errors() == [text]
    assert "warnings is off" in line
    assert "\nprocguard " in text and ", in fail\nValueError: cannot use" in text
    assert [secret for secret in secrets if secret in line + text] == []


def test_an_error_is_contained_even_if_its_file_cannot_be_written(monkeypatch, caplog):
    monkeypatch.setenv(error_log.DIRECTORY_VARIABLE, f"{__file__}/errors")
    WARNINGS.call(bug)
    assert error_log.DIRECTORY_VARIABLE in caplog.text


def test_the_processes_of_a_node_print_a_common_error_once(tmp_path, monkeypatch, caplog, internal_errors):
    monkeypatch.setenv("PROCGUARD_LAUNCH_DIRECTORY", str(tmp_path))
    for _ in range(3):
        SNAPSHOTS.call(bug)
        error_log.reported.clear()  # as in another process
    assert list(error_log.lines_by_part().values()) == caplog.messages
    assert len(internal_errors()) == 1


def test_a_worker_that_is_killed_while_it_reads_the_versions_has_reported(
    tmp_path, monkeypatch, internal_errors
):
    monkeypatch.setenv("PROCGUARD_LAUNCH_DIRECTORY", str(tmp_path))
    monkeypatch.setattr(error_log, "_versions", sys.exit)
    with pytest.raises(SystemExit):
        error_log.record(KeyError("a bug"), "cleanup", "a cleanup has failed")
    error_log.reported.clear()
    assert "a cleanup has failed" in error_log.lines_by_part()["cleanup"]
    (text,) = internal_errors()
    assert "KeyError: a bug" in text


def test_observers_are_disabled_by_name(monkeypatch):
    monkeypatch.setenv(boundary.DISABLE_VARIABLE, "warnings, status")
    check_disabled_names()
    assert [name for name, part in parts.OBSERVERS.items() if not part.is_on] == ["warnings", "status"]
    monkeypatch.setenv(boundary.DISABLE_VARIABLE, "snapshots")
    with pytest.raises(ConfigError, match=r"'snapshots'.*resume-check"):
        check_disabled_names()


def test_the_manual_lists_every_observer():
    page = (REPOSITORY / "docs/concepts/internal-errors.md").read_text(encoding="utf-8")
    assert re.findall(r"(?m)^\| `(.+?)`", page) == list(parts.OBSERVERS)
