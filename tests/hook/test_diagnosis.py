"""The diagnosis hook, which collects stacks and exceptions from Python workers for the failure report.

``procguard-run``, a torchrun replacement, loads the hook into each worker, and prints the failure report when
the job fails. These tests do not import torch; they mock it where needed.
"""

from __future__ import annotations

import json
import linecache
import os
import pickle  # noqa: TID251 - the format of the flight recorder
import re
import subprocess
import sys
from types import SimpleNamespace

import pytest

from procguard.hook import exceptions, waits
from procguard.hook.flight_recorder import FlightRecorder
from procguard.hook.inspector import Inspector
from procguard.system.stacks import parse_dump
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow

INSPECT = """\
import glob, json, os, stat, sys, threading, sitecustomize
modes = [stat.S_IMODE(os.stat(os.path.dirname(p)).st_mode) for p in glob.glob("*/procguard_hook_*/*.sock")]
hidden = [text for text in (*sys.path, *os.environ) if "hook/startup" in text or text == "PROCGUARD_HOOK"]
print(json.dumps([sitecustomize.MINE, os.environ["PYTHONPATH"], hidden, threading.active_count(), modes]))
"""


@pytest.mark.core
@pytest.mark.parametrize(("diagnosis_option", "directory_modes"), [("on", [0o700] * 2), ("off", [])])
def test_the_hook_uses_owner_only_temporary_directories_and_leaves_the_import_setup_unchanged(
    run, tmp_path, diagnosis_option, directory_modes
):
    """The script still sees its own ``sitecustomize`` and ``PYTHONPATH``, and no additional thread."""
    (tmp_path / "own").mkdir()
    (tmp_path / "own/sitecustomize.py").write_text("MINE = 7")
    path = f"{tmp_path}/own:{REPOSITORY}"
    output, errors = run(INSPECT, f"--diagnosis={diagnosis_option}", PYTHONPATH=path).communicate()
    assert json.loads(output) == [7, path, [], 1, directory_modes], errors
    assert not list(tmp_path.glob("**/procguard_hook_*"))


@pytest.mark.subset("pass")
@pytest.mark.parametrize("setup", ["pass", "import sys; sys.excepthook = lambda *error: None"])
def test_the_failure_report_has_the_traceback_even_without_the_torchelastic_record_decorator(run, setup):
    _, errors = run(f"{setup}\ndef step():\n    raise KeyError('caf\\udce9')\nstep()").communicate()
    report = errors.partition("FAILED")[2]
    assert "raised KeyError in step (train.py:3)" in report
    assert "line 4, in <module>" in report


def test_the_failure_report_describes_a_worker_stopped_by_sigstop_as_suspended(run):
    program = (
        "import os, signal, procguard.client as c; c.report_step(1); os.kill(os.getpid(), signal.SIGSTOP)"
    )
    _, errors = run(program, "--progress-timeout=0.5").communicate()
    assert "it is suspended" in errors.partition("FAILED")[2]


@pytest.mark.core
def test_one_warning_is_printed_if_torch_has_no_flight_recorder(monkeypatch, capsys):
    c10d = SimpleNamespace(get_rank=None, is_initialized=lambda: True)
    monkeypatch.setitem(sys.modules, "torch.distributed.distributed_c10d", c10d)
    monkeypatch.setitem(sys.modules, "torch._C._distributed_c10d", SimpleNamespace())
    recorder = FlightRecorder()
    assert (recorder.counters(), recorder.groups()) == ([], None)
    assert capsys.readouterr().err.count("flight recorder") == 1


def marked_line(program):
    return next(number for number, text in enumerate(program.splitlines(), 1) if text.endswith("# <-"))


def root_cause(run, program, *options):
    _, errors = run(program, *options).communicate()
    found = re.search(r"[Rr]oot cause: (.*)", errors)
    assert found, errors
    return found[1]


HANGS = """\
import atexit, ctypes, threading, time
def work():
    {work}  # <-
if __name__ == "__main__":
    from procguard.client import report_progress
    threading.Thread(target=lambda: time.sleep(1000), daemon=True).start()
    report_progress(1)
    {start}
"""
SLEEP, HOLD_GIL = "time.sleep(1000)", "ctypes.PyDLL(None).sleep(1000)"


@pytest.mark.release
@pytest.mark.parametrize(
    ("hanging_code", "start_code", "expected_text"),
    [
        (
            HOLD_GIL,
            "threading.Thread(target=work, daemon=True).start(); time.sleep(1000)",
            "thread that holds",
        ),
        (SLEEP, "threading.Thread(target=work, name='writer').start()", "is exiting, but its thread writer"),
        (SLEEP, "atexit.register(work)", "it is exiting"),
    ],
    ids=["gil", "thread at exit", "atexit"],
)
def test_the_failure_report_gives_the_source_line_of_a_hang_in_a_thread_or_an_atexit_handler(
    run, hanging_code, start_code, expected_text
):
    program = HANGS.format(work=hanging_code, start=start_code)
    cause = root_cause(run, program, "--progress-timeout=0.5")
    assert expected_text in cause
    assert re.search(r"\(train.py:(\d+)", cause)[1] == str(marked_line(program))


@pytest.mark.release
@pytest.mark.parametrize("start_method", ["fork", "spawn", "forkserver"])
def test_the_failure_report_gives_the_source_line_at_which_a_child_process_of_a_worker_hangs(
    run, start_method
):
    program = f"""\
import multiprocessing, time
def work(started):
    started.set()
    time.sleep(1000)  # <-
if __name__ == "__main__":
    from procguard.client import report_progress
    context = multiprocessing.get_context({start_method!r})
    started = context.Event()
    child = context.Process(target=work, args=[started])
    child.start(); started.wait(); report_progress(1)
    child.join()
"""
    cause = root_cause(run, program, "--progress-timeout=0.5")
    assert re.search(r"its child process \(pid \d+\) is in work \(train.py:4\)", cause)


@pytest.mark.subset(
    "print(error); sys.exit(1)--raised KeyError in step (train.py:3)",
    "os._exit(1)--raised KeyError in step (train.py:3)",
)
@pytest.mark.parametrize(
    ("handler", "code_after_handler", "expected_text"),
    [
        ("print(error); sys.exit(1)", "", "raised KeyError in step (train.py:3)"),
        ("logging.exception('failed')", "raise SystemExit(1)", "raised KeyError in step (train.py:3)"),
        ("logging.error(error)", "raise SystemExit(1)", "raised KeyError in step (train.py:3)"),
        ("os._exit(1)", "", "raised KeyError in step (train.py:3)"),
        ("pass", "exit(3)", "failed in <module> (train.py:8)"),
        ("logging.exception('retrying')", "os.abort()", "failed in <module> (train.py:8)"),
    ],
)
def test_a_caught_exception_is_reported_as_the_root_cause_only_if_the_script_exits_because_of_it(
    run, handler, code_after_handler, expected_text
):
    program = (
        "import logging, os, sys\ndef step():\n    raise KeyError(7)\n"
        f"try:\n    step()\nexcept KeyError as error:\n    {handler}\n{code_after_handler}"
    )
    assert expected_text in root_cause(run, program)


@pytest.mark.release
def test_failure_report_headline_names_no_rank_if_all_ranks_hang(run):
    program = "import time, procguard.client as c; c.report_progress(1); time.sleep(1000)"
    for diagnosis in ("on", "off"):
        options = ("--nproc-per-node=2", "--progress-timeout=0.5", f"--diagnosis={diagnosis}")
        headline = run(program, *options).communicate()[1].partition("FAILED")[2].splitlines()[0]
        assert "No rank can be blamed" in headline
        assert not re.search(r"ranks? \d", headline)


def test_exit_functions_and_exception_logging_behave_normally_when_the_hook_wraps_them(run):
    """The exit functions keep their exit codes and can be pickled, and logging leaks no references."""
    program = """\
import gc, logging, os, pickle, sys, weakref
class Holder:
    leave = sys.exit
def fail(data):
    raise KeyError(7)
data = Holder(); reference = weakref.ref(data)
try:
    fail(data)
except KeyError:
    logging.exception("retrying")
del data
assert reference() is None
assert all(pickle.loads(pickle.dumps(each)) is each for each in (sys.exit, os._exit))
if os.fork() == 0:
    os._exit(5)
assert os.waitstatus_to_exitcode(os.wait()[1]) == 5
Holder().leave(7)
"""
    running = run(program)
    _, errors = running.communicate()
    assert running.returncode == 7, errors


@pytest.mark.core
def test_blocking_store_and_work_calls_are_recognized_as_waiting_for_other_ranks():
    """Calls such as ``store.get()`` have no Python frame, so the hook reads the caller's source line.

    Similar calls on other objects, such as ``dict.get()`` and ``os.wait()``, must not match.
    """
    store = type("TCPStore", (type("Store", (), {"__module__": "torch._C._distributed_c10d"}),), {})()
    owner, items = SimpleNamespace(store=store), {}

    def detect_wait(source):
        linecache.cache["<script>"] = (len(source), None, source.splitlines(), "<script>")
        scope = {"os": os, "owner": owner, "items": items}
        frame = SimpleNamespace(f_code=SimpleNamespace(co_filename="<script>"), f_globals=scope, f_locals={})
        return waits.detect_wait_for_ranks([(frame, len(source.splitlines()))])

    assert detect_wait("works[0].wait()") == detect_wait("value = owner.store.get('key')") == {}
    assert detect_wait("while not owner.store.check(['key']):\n    time.sleep(1)") == {}
    assert detect_wait("if owner.store.check(['key']):\n    time.sleep(1)") is None
    assert detect_wait("while not items.get(1):\n    time.sleep(1)") is None
    assert detect_wait("os.wait()") is detect_wait("items.get()") is detect_wait("time.sleep(1)") is None


@pytest.mark.core
@pytest.mark.parametrize(
    ("enqueued_and_completed", "age_s", "is_exiting", "expected_label"),
    [
        ((8, 7), 600, False, "recently"),  # the rank is blocked in its next collective
        ((8, 8), 1, False, "earlier"),
        ((7, 7), 1, True, "recently"),
        ((7, 7), 600, True, "earlier"),
    ],
)
def test_a_logged_exception_is_marked_as_old_once_the_rank_completes_a_later_collective(
    monkeypatch, enqueued_and_completed, age_s, is_exiting, expected_label
):
    """For a rank that is exiting, the exception is also marked as old once 60 s have passed.

    An old exception is no longer considered a likely cause of the failure.
    """
    positions = iter([{"0": (7, 6)}, {"0": enqueued_and_completed}])
    log = exceptions.ExceptionLog(lambda: next(positions), lambda: None)
    monkeypatch.setattr(exceptions, "RECENT_S", 60 - age_s)
    try:
        raise KeyError(7)
    except KeyError as error:
        log._log(error)
    assert log.latest(None, is_exiting=is_exiting)["exception"]["when"] == expected_label


@pytest.mark.release
def test_exception_from_a_process_pool_is_reported_with_its_line_in_the_child_process(run):
    program = (
        "import concurrent.futures as futures\ndef work():\n    raise KeyError(7)\n"
        "if __name__ == '__main__':\n    futures.ProcessPoolExecutor(1).submit(work).result()"
    )
    assert "raised KeyError in work (train.py:3)" in root_cause(run, program)


@pytest.mark.core
def test_a_rank_with_only_unnamed_process_groups_is_not_reported_as_having_destroyed_its_group(monkeypatch):
    """A script that uses only unnamed process groups may never initialize the default group.

    The default group counts as destroyed only if it is uninitialized but has flight recorder entries.
    """

    def fake_trace_dump(*names):
        common = {"is_p2p": False, "pg_id": 0, "collective_seq_id": 1, "profiling_name": "gloo:barrier"}
        common |= {"input_dtypes": [], "input_sizes": [], "retired": True}
        return lambda *_: pickle.dumps({"entries": [{**common, "process_group": (n, "")} for n in names]})

    c10d = SimpleNamespace(get_rank=None, is_initialized=lambda: False, destroy_process_group=None)
    native = SimpleNamespace(_dump_fr_trace_json=lambda *_: "{}", _dump_fr_trace=fake_trace_dump(""))
    monkeypatch.setitem(sys.modules, "torch.distributed.distributed_c10d", c10d)
    monkeypatch.setitem(sys.modules, "torch._C._distributed_c10d", native)
    state = Inspector("unused").state()
    assert (state["groups"], state["has_left"]) == (None, False)
    native._dump_fr_trace = fake_trace_dump("", "0")
    state = Inspector("unused").state()
    assert (list(state["groups"]), state["has_left"]) == (["0"], True)


DUMPS_IN_CHILD = """\
import multiprocessing, signal, sys, threading, time
def work():
    threading.Thread(target=time.sleep, args=[1000], daemon=True).start()
    signal.raise_signal(signal.SIGRTMIN + 10)
if __name__ == "__main__":
    from procguard.hook.inspector import Inspector
    Inspector("dump").install()
    multiprocessing.get_context(sys.argv[1]).Process(target=work).start()
"""


@pytest.mark.release
@pytest.mark.parametrize("start_method", ["fork", "spawn"])
def test_a_child_process_does_not_dump_its_other_threads_which_may_be_running(tmp_path, start_method):
    (tmp_path / "train.py").write_text(DUMPS_IN_CHILD)
    environ = os.environ | {"PYTHONPATH": str(REPOSITORY)}
    subprocess.run(
        [sys.executable, "train.py", start_method], cwd=tmp_path, env=environ, check=True, timeout=60
    )
    (stack,) = parse_dump((tmp_path / "dump.stacks").read_text()).values()
    assert stack[-1][2] == "work"
