"""Workers get a flight recorder under the name that their own PyTorch reads, and report an empty one."""

from __future__ import annotations

import os
import sys
import threading
from types import SimpleNamespace

import pytest

from procguard.hook import flight_recorder
from procguard.hook.flight_recorder import FlightRecorder, report_gap, turn_on

NEW = "TORCH_FR_BUFFER_SIZE"
OLD = "TORCH_NCCL_TRACE_BUFFER_SIZE"


@pytest.mark.parametrize(
    ("version", "given", "added"),
    [
        ("2.6.0+cu124", {}, {OLD: "2000"}),
        ("2.7.1", {NEW: "0"}, {OLD: "0"}),
        ("2.8.0", {}, {NEW: "2000"}),
        ("2.10.0a0", {}, {NEW: "2000"}),
        ("unknown", {}, {NEW: "2000"}),
        ("2.9.0", {NEW: "0"}, {}),
        ("2.9.0", {OLD: "50"}, {}),
    ],
)
def test_the_recorder_is_on_unless_the_user_has_set_its_size(version, given, added, tmp_path, monkeypatch):
    package = tmp_path / "torch"
    package.mkdir()
    (package / "__init__.py").write_text("raise AssertionError('imported')")
    (package / "version.py").write_text(f"__version__ = {version!r}")
    environment = dict(given)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        patch.delitem(sys.modules, "torch", raising=False)
        patch.setattr(os, "environ", environment)
        turn_on()
    assert environment == given | added


def test_a_worker_has_the_size_before_its_script_starts(job):
    script = f"import os; print('size', os.getenv({NEW!r}) or os.getenv({OLD!r}))"
    assert "size 2000" in job.launch(script).finish()


class BusyGroup:
    _device_types = ("cuda",)

    def _get_backend(self, device):
        return SimpleNamespace(name=lambda: "nccl3")

    def _get_sequence_number_for_group(self):
        return 5


@pytest.mark.parametrize(("recorded_as", "warnings"), [("nccl3", 0), ("another name", 1)])
def test_a_new_backend_is_read_by_its_name_or_reported_once(recorded_as, warnings, monkeypatch, capsys):
    def dump(*_, backend="gloo"):
        status = '"0": {"last_enqueued_collective": 5, "last_completed_collective": 5}'
        return '{"pg_status": {' + (status if backend == recorded_as else "") + "}}"

    group = BusyGroup()
    world = SimpleNamespace(pg_names={group: "0"}, pg_group_ranks={group: [0, 1]})
    c10d = SimpleNamespace(get_rank=None, is_initialized=lambda: True, _world=world)
    monkeypatch.setitem(sys.modules, "torch.distributed.distributed_c10d", c10d)
    monkeypatch.setitem(sys.modules, "torch._C._distributed_c10d", SimpleNamespace(_dump_fr_trace_json=dump))
    report_gap.cache_clear()
    recorder = FlightRecorder()
    assert recorder.counters() and recorder.counters(), "the group's own count still shows progress"
    assert capsys.readouterr().err.count("nccl3") == warnings
    assert (recorder.groups() is None) == bool(warnings), "unknown collectives must not look like none"


DESTROYED_GROUP = """
import sys, torch, torch.distributed as dist
from procguard.hook.flight_recorder import FlightRecorder
from tests.harness.waiting import until

def pending():
    groups = recorder.groups()
    names = [name for name in groups if any(call["is_pending"] for call in groups[name]["calls"])]
    return names, recorder.has_pending_call()

def initialize(name):
    store = dist.FileStore(name, 2)
    dist.init_process_group("gloo", store=store, rank=rank, world_size=2)
    return store

rank = int(sys.argv[2])
recorder = FlightRecorder()
store = initialize("first")
group = dist.new_group() if sys.argv[1] == "subgroup" else dist.group.WORLD
# Rank 1 joins the call late, so that it completes only after rank 0 has destroyed the group.
if rank == 1:
    store.wait(["destroyed"])
work = dist.all_reduce(torch.ones(1), group=group, async_op=True)
if rank == 0:
    assert pending() == ([group.group_name], True), pending()
dist.destroy_process_group(group)
store.set("destroyed", "")
work.wait()
if not dist.is_initialized():
    store = initialize("second")
    dist.barrier()
if rank == 0:
    until(lambda: pending() == ([], False))
    work = dist.all_reduce(torch.ones(1), async_op=True)
    assert pending() == (["0"], True), pending()
    store.set("checked", "")
    work.wait()
else:
    store.wait(["checked"])
    dist.all_reduce(torch.ones(1))
dist.destroy_process_group()
"""


@pytest.mark.slow
@pytest.mark.parametrize("destroyed", ["default", "subgroup"])
def test_the_last_call_of_a_destroyed_group_is_not_pending(job, destroyed):
    """Otherwise, a rank that later hangs or falls behind would seem to wait for its peers."""
    pytest.importorskip("torch")
    script = job.write("destroy.py", DESTROYED_GROUP)
    ranks = [job.spawn(sys.executable, script, destroyed, rank, **{NEW: 2000}) for rank in range(2)]
    for rank in ranks:
        rank.finish()


def test_a_script_that_creates_a_group_in_each_step_loses_little_time_to_dumps(monkeypatch):
    clock = SimpleNamespace(now=0.0, dumping=0.0)

    def dump():
        clock.now += 0.1
        clock.dumping += 0.1

    monkeypatch.setattr(flight_recorder, "time", SimpleNamespace(monotonic=lambda: clock.now))
    recorder = FlightRecorder()
    monkeypatch.setattr(recorder, "is_initialized", lambda: True)
    monkeypatch.setattr(recorder, "position", lambda **_: {f"gloo/{clock.now}": (1, 0)})
    monkeypatch.setattr(recorder, "_read_gloo_names", dump)
    answers = []
    while clock.now < 3600:
        clock.now += 0.2
        answers.append(recorder.has_pending_call())
    assert answers[:5] == [True] * 5, "the groups of a script's start are named without delay"
    assert set(answers[-100:]) == {True, None}
    assert clock.dumping / clock.now == pytest.approx(0.01, rel=0.05)


@pytest.mark.parametrize(("function", "is_compiling"), [("_bench", True), ("run", False)])
def test_tritons_autotuning_in_another_thread_counts_as_compilation(monkeypatch, function, is_compiling):
    monkeypatch.setitem(sys.modules, "triton", SimpleNamespace())
    source = f"def {function}(entered, done): entered.set(); done.wait()"
    exec(compile(source, "/site-packages/triton/runtime/autotuner.py", "exec"), names := {})
    entered, done = threading.Event(), threading.Event()
    threading.Thread(target=names[function], args=(entered, done), daemon=True).start()
    entered.wait()
    compiled_at = FlightRecorder()._last_compile_time()
    done.set()
    assert (compiled_at > 0) == is_compiling
