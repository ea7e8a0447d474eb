"""Hang detection in ``procguard-run``, the torchrun replacement: no false alarms and no missed hangs.

A worker is hung if it makes no progress for ``--progress-timeout`` seconds. The hook is the code that
``procguard-run`` loads into each Python worker to report progress and stack traces. A ``pause_progress()``
block suspends the timeout.
"""

from __future__ import annotations

import importlib.util
import time

import psutil
import pytest

from procguard.agent.group.idle_times import IdleTimeExchange
from procguard.wire.progress_messages import Report
from tests.agent.hangs.virtual_time import Detector
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

FAKE_COLLECTIVES = """\
import glob, os, shutil, sys, time
count = [0]
sys.modules["_procguard_hook.inspector"].Inspector.counters = lambda self: [str(count[0])] * bool(count[0])
def train(seconds):
    for _ in range(int(seconds * 20)):
        count[0] += 1
        time.sleep(0.05)
"""


def test_deleting_the_launchers_temporary_files_causes_no_false_hang_and_a_real_hang_is_detected(run):
    program = FAKE_COLLECTIVES + (
        "train(0.5)\n"
        # Rename first, because the hook recreates its files while rmtree runs.
        "for path in glob.glob('procguard_*'): os.rename(path, 'gone'); shutil.rmtree('gone', True)\n"
        "train(3)\nprint('survived', flush=True)\ntime.sleep(100)"
    )
    output, errors = run(program, "--progress-timeout=2").communicate()
    assert "survived" in output
    assert "it is in <module> (train.py:12)" in errors


@pytest.mark.core
def test_a_hang_is_detected_after_the_worker_replaces_itself_with_os_execv(run):
    program = "import os, sys\nif len(sys.argv) < 2: os.execv(sys.executable, ['python', *sys.argv, 'x'])\n"
    program = program.replace("'python'", "sys.executable") + FAKE_COLLECTIVES + "train(0.5)\ntime.sleep(100)"
    _, errors = run(program, "--progress-timeout=1").communicate()
    assert "hung: no collective progress" in errors


@pytest.mark.release
def test_a_hang_is_detected_after_the_worker_calls_os_execv_inside_pause_progress(run):
    program = (
        "import os, sys\nfrom procguard.client import *\nreport_progress(1)\nwith pause_progress():\n"
        "    os.execv(sys.executable, [sys.executable, '-c', 'import time; time.sleep(100)'])"
    )
    _, errors = run(program, "--progress-timeout=1").communicate()
    assert "hung: no step" in errors


@pytest.mark.release
def test_a_worker_that_closes_the_hooks_file_descriptors_is_not_treated_as_hung(run):
    """``procguard-run`` stops receiving progress reports, logs a warning, and lets the worker finish."""
    running = run(FAKE_COLLECTIVES + "train(0.5)\nos.closerange(3, 100)\ntrain(3)", "--progress-timeout=1")
    _, errors = running.communicate()
    assert running.returncode == 0, errors
    assert "no longer run the hook" in errors


@pytest.mark.release
def test_a_script_that_only_uses_pause_progress_is_still_monitored_through_its_collectives(run):
    """The script imports ``report_progress`` but never calls it.

    Sleeping inside ``pause_progress()`` is not a hang, but sleeping after the block is.
    """
    program = FAKE_COLLECTIVES + (
        "from procguard.client import pause_progress, report_progress\ntrain(0.3)\n"
        "with pause_progress(): time.sleep(2)\nprint('survived', flush=True)\ntime.sleep(100)"
    )
    output, errors = run(program, "--progress-timeout=1").communicate()
    assert "survived" in output
    assert "hung: no collective progress" in errors


def test_suspending_the_launcher_and_its_workers_for_longer_than_the_timeout_is_not_a_hang(run, tmp_path):
    program = (
        "import pathlib, time\nfrom procguard.client import report_progress\nreport_progress(1)\n"
        "pathlib.Path('started').touch()\nfor _ in range(5): time.sleep(0.1)"
    )
    running = run(program, "--progress-timeout=2")
    until((tmp_path / "started").exists)
    job = [psutil.Process(running.pid), *psutil.Process(running.pid).children(recursive=True)]
    for process in job:
        process.suspend()
    time.sleep(2.5)
    for process in job:
        process.resume()
    _, errors = running.communicate()
    assert running.returncode == 0, errors


@pytest.mark.release
@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")
def test_send_recv_calls_a_slow_torch_compile_and_work_after_destroy_process_group_are_not_hangs(run):
    program = """\
import time, torch, torch.distributed as dist
torch.compile(lambda x: x, backend=lambda graph, inputs: graph)  # its imports may outlast the short timeout
dist.init_process_group("gloo")
dist.barrier()
for _ in range(30):
    dist.send(torch.ones(1), 1) if dist.get_rank() == 0 else dist.recv(torch.ones(1), 0)
    time.sleep(0.1)
torch.compile(lambda x: x + 1, backend=lambda graph, inputs: time.sleep(3) or graph)(torch.ones(1))
dist.destroy_process_group()
time.sleep(3)
"""
    running = run(program, "--progress-timeout=2", "--nproc-per-node=2")
    _, errors = running.communicate()
    assert running.returncode == 0, errors


@pytest.mark.core
@pytest.mark.parametrize(
    ("report", "is_hung"),
    [
        (Report(1, paused=1), False),
        (Report(1, progress=1), False),
        (Report(1, waiting=1), True),
        (None, True),
    ],
)
def test_an_idle_node_does_not_time_out_while_another_node_is_paused_or_making_progress(report, is_hung):
    """If the other node is only waiting or reports nothing, the idle node times out as usual."""
    now, notes = 0.0, {}
    watches = [Detector(20.0, lambda: now) for _ in range(2)]

    def make_exchange_for_node(name):
        def exchange_idle_times(topic, note):
            notes[name] = note
            return [each for each in notes.values() if each]

        return exchange_idle_times

    nodes = [IdleTimeExchange(watch, make_exchange_for_node(name)) for name, watch in enumerate(watches)]
    for watch, node in zip(watches, nodes, strict=True):
        watch.on_report(Report(1, step=1))
        node.exchange(1)
        node.close()
    assert not any(notes.values()), "nodes that make progress post no notes"
    hung_at = None
    while now < 100 and hung_at is None:
        now += 2.0
        if report:
            watches[0].on_report(report)
        for node in nodes:
            node.exchange(1)
        if (late := watches[1].check()) and not late.is_early:
            hung_at = now
    assert hung_at == (20.0 if is_hung else None)
