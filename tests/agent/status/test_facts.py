"""The facts that a launcher collects for its job's record."""

from __future__ import annotations

import time
from contextlib import closing
from functools import partial

import pytest

from procguard.agent.hangs.deadlocks import NodeSample, Sample, awaited_rank
from procguard.agent.hangs.evidence import RankState, Wait
from procguard.agent.plan import JobPlan
from procguard.agent.status.checkpoints import with_new_checkpoints
from procguard.agent.status.collector import FactCollector, script_name
from procguard.cli.job_directory import JobDirectory
from procguard.report.facts import Facts
from procguard.report.recorder import Recorder
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Job, Part
from procguard.snapshots.server.store import SnapshotStore
from procguard.snapshots.slots import DATA_START, Index
from tests.harness.waiting import until


def part(step, rank=0, ranks=1):
    return Part(f"session-{step}", step, rank, ranks, "", True, ["dict", "step", 7], ())


def publish(path, *steps):
    for step in steps:
        assert CheckpointDirectory(path).write(part(step), lambda chunk: (), keep=1)


def test_checkpoints_count_even_if_deleted_between_polls_but_not_from_an_earlier_launch(tmp_path):
    publish(tmp_path, 10, 20)
    poll = partial(with_new_checkpoints, launched_at=time.time(), earlier_steps=0, began_empty=False)
    facts = poll(Facts(), CheckpointDirectory(tmp_path))
    assert (facts.checkpoint.step, facts.checkpoints_written, facts.steps_at_risk(23)) == (20, 0, 3)
    publish(tmp_path, 30, 40, 50)
    for _ in range(2):
        facts = poll(facts, CheckpointDirectory(tmp_path))
        assert (facts.checkpoint.step, facts.checkpoints_written) == (50, 3)
    publish(tmp_path / "second", 1, 2)
    facts = poll(facts, CheckpointDirectory(tmp_path / "second"), earlier_steps=50)
    assert (facts.checkpoint.step, facts.checkpoints_written) == (52, 5)


def test_the_report_has_the_checkpoint_that_the_launcher_writes_as_it_exits(tmp_path):
    recorder = Recorder(lambda: str(tmp_path), lambda: True)
    with closing(FactCollector(JobPlan(1, 1, 1), recorder)):
        recorder.started(0, ["a"])
        recorder.stepped(9)
        recorder.finish("failed")
        publish(tmp_path, 8)
    until(lambda: JobDirectory(str(tmp_path)).record.facts.checkpoints_written == 1, "the amended record")
    assert '"checkpoints": [{"step": 8,' in (tmp_path / "report.html").read_text()


def test_the_newest_snapshot_is_one_that_all_local_ranks_have_sealed(tmp_path):
    with closing(SnapshotStore()) as store:
        slots = store.slots_for(tmp_path, 3)
        assert store.newest_snapshot() is None
        for rank, steps in enumerate([(4, 5), (5, 4), (3, 4)]):
            for slot, step in zip(slots[rank], steps, strict=False):
                slot.seal(Index(part(step, rank, 3), (0, 1, 2), Job("job", ()), 1), DATA_START)
        assert store.newest_snapshot()[0] == store.snapshots(tmp_path)[0].step == 4
        store.record_earlier_steps(tmp_path, 100)
        assert store.newest_snapshot()[0] == 104


@pytest.mark.parametrize(("waiting", "awaited"), [({0, 2}, 1), ({0, 1, 2}, None), (set(), None)])
def test_a_rank_is_awaited_only_if_it_is_busy_while_others_wait(waiting, awaited):
    states = [RankState(rank, f"node-{rank}", wait=Wait() if rank in waiting else None) for rank in range(3)]
    found = awaited_rank(NodeSample(1, (Sample(state),)) for state in states)
    assert (found and found.rank) == awaited


@pytest.mark.parametrize(
    ("fields", "name"),
    [
        ({"script": ("bin/python.sh", "--token", "secret")}, "python.sh"),
        ({"entrypoint": "/bin/python", "arguments": ("-c", "secret")}, "python"),
        ({"entrypoint": partial(print, "secret")}, ""),
    ],
)
def test_the_scripts_name_has_no_arguments(fields, name):
    assert script_name(JobPlan(1, 1, 1, **fields)) == name
