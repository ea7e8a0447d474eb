"""Real launchers whose replicas each lose a node. The weights must equal those of plain PyTorch."""

from __future__ import annotations

import json

import pytest

pytest.importorskip("torch")

from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.checkpointing import trainer
from tests.adapters.torch.checkpointing.runs import assert_equals_reference
from tests.harness.ports import reserve_ports
from tests.harness.waiting import until

pytestmark = pytest.mark.release

SCRIPT = f"""\
import os, runpy, sys
with open("replica" + os.environ["REPLICA_GROUP_ID"], "a") as file:
    print(os.environ["NODE"], file=file)
runpy.run_path({trainer.__file__!r}, run_name="__main__")
"""


def test_the_surviving_nodes_of_two_replicas_form_one_and_resume_from_the_newest_snapshot(run, tmp_path):
    def events(name):
        rows = journal.read_text().split("\n")[:-1] if journal.exists() else []
        return [each for each in map(json.loads, rows) if each["event"] == name]

    def await_steps(replica):
        known = len(events("step"))
        until(lambda: sum(each["replica"] == replica for each in events("step")[known:]) > 30, "steps", 300)

    journal, checkpoints = tmp_path / "journal", CheckpointDirectory(tmp_path / "checkpoints")
    options = "--replicas=2", "--nnodes=4", f"--checkpoint-dir={checkpoints.path}", "--local-addr=127.0.0.1"
    arguments = str(tmp_path), "--steps=100000", "--pause=0.1", "--min-replicas=1"
    arguments += ("--options", '{"snapshot_every": 1}')
    nodes = {
        name: run(SCRIPT, *options, f"--master-port={reserve_ports()}", arguments=arguments, NODE=name)
        for name in "abcd"
    }
    await_steps("1")
    for replica in "01":
        await_steps(replica)
        nodes.pop((tmp_path / f"replica{replica}").read_text().split()[0]).lose()
    reached = max(each["step"] for each in events("step"))
    until(lambda: events("step")[-1]["step"] > reached + 5, "training on the regrouped nodes", 300)
    assert events("start")[-1]["step"] >= reached - 2
    for node in nodes.values():
        node.terminate()
    assert [node.wait(timeout=120) for node in nodes.values()] == [143, 143]
    step = checkpoints.steps()[0]
    assert step > reached
    assert_equals_reference(checkpoints.dir_of(step), step)
