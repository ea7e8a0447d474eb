"""``procguard-run`` does not mistake a healthy job for a hung one, and still detects a later hang.

The hook is the code that ``procguard-run`` loads into each Python worker to report progress and stacks. A
pause is a ``pause_progress()`` block, which suspends the progress timeout.
"""

from __future__ import annotations

import importlib.util
import time

import psutil
import pytest

from procguard.agent.watch.step_watch import StepWatch
from procguard.agent.worker_monitor import IdleTimeExchange
from procguard.wire.progress_messages import Report
from tests.adapters.communication.test_contract import eventually

FAKE_COLLECTIVES = """\
import glob, os, shutil, sys, time
count = [0]
sys.modules["_procguard_hook.inspector"].Inspector.counters = lambda self: [str(count[0])] * bool(count[0])
def train(seconds):
    for _ in range(int(seconds * 20)):
        count[0] += 1
        time.sleep(0.05)
"""


def test_hang_detection_still_works_after_its_temporary_files_are_deleted(run):
    program = FAKE_COLLECTIVES + (
        "train(0.5)\n"
        "for path in glob.glob('procguard_*'): shutil.rmtree(path)\n"
        "train(3)\nprint('survived', flush=True)\ntime.sleep(100)"
    )
    output, errors = run(program, "--progress-timeout=2").communicate()
    assert "survived" in output
    assert "it is in <module> (train.py:12)" in errors


def test_the_hook_survives_exec(run):
    program = "import os, sys\nif len(sys.argv) < 2: os.execv(sys.executable, ['python', *sys.argv, 'x'])\n"
    program = program.replace("'python'", "sys.executable") + FAKE_COLLECTIVES + "train(0.5)\ntime.sleep(100)"
    _, errors = run(program, "--progress-timeout=1").communicate()
    assert "hung: no collective progress" in errors


def test_a_pause_ends_when_the_worker_calls_exec(run):
    program = (
        "import os, sys\nfrom procguard.client import *\nreport_progress(1)\nwith pause_progress():\n"
        "    os.execv(sys.executable, [sys.executable, '-c', 'import time; time.sleep(100)'])"
    )
    _, errors = run(program, "--progress-timeout=1").communicate()
    assert "hung: no step" in errors


def test_a_lost_hook_is_reported_and_is_not_a_hang(run):
    """The worker closes the hook's file descriptors, so the agent stops receiving progress reports."""
    running = run(FAKE_COLLECTIVES + "train(0.5)\nos.closerange(3, 100)\ntrain(3)", "--progress-timeout=1")
    _, errors = running.communicate()
    assert running.returncode == 0, errors
    assert "no longer run the hook" in errors


def test_importing_the_progress_functions_does_not_disable_hang_detection(run):
    program = FAKE_COLLECTIVES + (
        "from procguard.client import pause_progress, report_progress\ntrain(0.3)\n"
        "with pause_progress(): time.sleep(2)\nprint('survived', flush=True)\ntime.sleep(100)"
    )
    output, errors = run(program, "--progress-timeout=1").communicate()
    assert "survived" in output
    assert "hung: no collective progress" in errors


def test_a_suspension_of_the_whole_job_is_not_a_hang(run, tmp_path):
    program = (
        "import pathlib, time\nfrom procguard.client import report_progress\nreport_progress(1)\n"
        "pathlib.Path('started').touch()\nfor _ in range(5): time.sleep(0.1)"
    )
    running = run(program, "--progress-timeout=2")
    assert eventually((tmp_path / "started").exists)
    job = [psutil.Process(running.pid), *psutil.Process(running.pid).children(recursive=True)]
    for process in job:
        process.suspend()
    time.sleep(2.5)
    for process in job:
        process.resume()
    _, errors = running.communicate()
    assert running.returncode == 0, errors


@pytest.mark.skipif(not importlib.util.find_spec("torch"), reason="needs PyTorch")
def test_send_recv_compilation_and_work_after_destroy_process_group_are_not_hangs(run):
    program = """\
import time, torch, torch._dynamo, torch.distributed as dist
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


@pytest.mark.parametrize(
    ("report", "is_hung"),
    [
        (Report(1, paused=1), False),
        (Report(1, progress=1), False),
        (Report(1, waiting=1), True),
        (None, True),
    ],
)
def test_a_pause_or_progress_on_another_node_prevents_the_timeout(report, is_hung):
    now, notes = 0.0, {}
    watches = [StepWatch(20.0, 0, lambda: now) for _ in range(2)]

    def share_as(name):
        def share(topic, note):
            notes[name] = note
            return [each for each in notes.values() if each]

        return share

    nodes = [IdleTimeExchange(watch, share_as(name)) for name, watch in enumerate(watches)]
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
