"""``procguard status`` and ``procguard drain --whole-job`` with real launchers in each mode."""

from __future__ import annotations

import json
import socket

import pytest
from click.testing import CliRunner

from procguard.admin import query
from procguard.cli.job_directory import JobDirectory
from procguard.cli.lighthouse_drain import drain
from procguard.cli.status_and_kill import status
from procguard.transport.zmq.member_transport import ZmqMemberTransport
from tests.agent.discovery.test_hosting_jobs import REPLICA, WORKER, await_steps
from tests.harness.ports import master_port, reserve_ports
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.slow

HOST, SECRET = socket.gethostname(), "hunter2"
STALLING = """
import os, time, torch
from procguard.adapters.torch import Checkpointer
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
with Checkpointer(None, model, optimizer) as checkpointer:
    while True:
        while checkpointer.step == 30 and os.environ["RANK"] == "2" and not os.path.exists("continue"):
            time.sleep(0.1)
        optimizer.zero_grad()
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        time.sleep(0.05)
        checkpointer.end_step()
"""


def launch(job, script, *options):
    options = "--checkpoint-dir=run", "--local-addr=127.0.0.1", *options
    return job.launch(script, *options, arguments=("job", "0.5", f"--token={SECRET}"), NODE="a")


def await_status(job, is_wanted):
    def is_recorded():
        record = JobDirectory(str(job.directory / "run")).record
        return record and is_wanted(record.facts)

    job.until(is_recorded, within_s=3 * LONG_DEADLINE_S)
    result = CliRunner().invoke(status, [f"--checkpoint-dir={job.directory / 'run'}", "--json"])
    return json.loads(result.stdout)["launch"]


def assert_drains(job, nodes):
    words = [f"--checkpoint-dir={job.directory / 'run'}", "--whole-job", "--reason=an upgrade"]
    assert "The job has exited" in CliRunner().invoke(drain, words, catch_exceptions=False).output
    assert job.wait(nodes) == [143] * len(nodes), job.logs()
    nodes[0].expect("an upgrade")
    ended = await_status(job, lambda facts: True)
    assert (ended["state"], ended["failures"], ended["script"]) == ("stopped", 0, "train.py"), job.logs()
    for path in job.directory / "run/report.html", *job.directory.glob("run/.procguard-report/*"):
        assert SECRET not in path.read_text()
    return ended


def at_master_addr(job, script, count, *options):
    options += f"--nnodes={count}", "--master-addr=127.0.0.1", f"--master-port={master_port()}"
    return [launch(job, script, *options, f"--node-rank={rank}") for rank in range(count)]


def test_one_node(job):
    node = launch(job, WORKER, "--nproc-per-node=3")
    found = await_status(job, lambda facts: facts.nodes)
    assert (found["is_running"], found["nodes"], found["spares"]) == (True, [HOST], [])
    assert_drains(job, [node])


def test_nodes_and_a_spare_at_an_endpoint_without_a_key(job):
    options = "--nnodes=2", "--rdzv-backend=c10d", f"--rdzv-endpoint=127.0.0.1:{master_port()}"
    nodes = [launch(job, WORKER, *options) for _ in range(3)]
    found = await_status(job, lambda facts: facts.spares)
    assert (found["nodes"], found["spares"]) == ([HOST] * 2, [HOST])
    assert_drains(job, nodes)


@pytest.mark.release
@pytest.mark.parametrize("count", [1, 2])
def test_a_job_with_a_key_from_a_host_that_cannot_reach_its_lighthouse(job, monkeypatch, count):
    closed_port = reserve_ports()
    monkeypatch.setattr(socket, "gethostname", lambda: "login")
    monkeypatch.setattr(
        query, "ZmqMemberTransport", lambda host, _, keys: ZmqMemberTransport(host, closed_port, keys)
    )
    options = "--replicas=2", f"--nnodes={count}", f"--master-port={reserve_ports()}"
    nodes = [launch(job, REPLICA, *options) for _ in range(count)]
    await_steps(job.directory, 2)
    assert await_status(job, lambda facts: len(facts.nodes) == count)["nodes"] == [HOST] * count
    assert_drains(job, nodes)


@pytest.mark.release
def test_failing_checkpoints_are_recorded_until_a_write_succeeds(job):
    full_disk = """
from procguard.snapshots.directory import CheckpointDirectory
def stage(*arguments, original=CheckpointDirectory.stage):
    if not os.path.exists("freed"):
        raise OSError(28, "No space left on device")
    original(*arguments)
CheckpointDirectory.stage = stage
"""
    launch(job, full_disk + STALLING, "--checkpoint-every=5")
    assert await_status(job, lambda facts: facts.is_checkpoint_failing)["is_checkpoint_failing"]
    job.write("freed")
    assert await_status(job, lambda facts: not facts.is_checkpoint_failing)["checkpoint"]


@pytest.mark.release
def test_replicas_at_master_addr(job):
    nodes = at_master_addr(job, REPLICA, 2, "--replicas=2")
    await_steps(job.directory, 2)
    assert await_status(job, lambda facts: len(facts.nodes) == 2)["mode"] == "replicas"
    assert_drains(job, nodes)


@pytest.mark.release
def test_replicas_show_their_spare_and_the_replica_that_stalls_them(job):
    stall = "while os.environ['REPLICA_GROUP_ID'] == '1' and os.path.exists('stall'): time.sleep(0.1)"
    script = REPLICA.replace("time.sleep(0.05)", f"time.sleep(0.05)\n    {stall}")
    options = "--replicas=2", "--nnodes=2", f"--master-port={reserve_ports()}"
    for _ in range(3):
        launch(job, script, *options)
    assert await_status(job, lambda facts: len(facts.nodes) == 2 and facts.spares)["spares"] == [HOST]
    for _ in range(4):
        await_steps(job.directory, 2)
    job.write("stall")
    assert await_status(job, lambda facts: facts.awaited)["awaited"]["replica"] == "1"


@pytest.mark.release
def test_one_world_at_master_addr_shows_the_awaited_rank_of_another_node_and_saves_its_last_step(job):
    nodes = at_master_addr(job, STALLING, 3)
    found = await_status(job, lambda facts: facts.awaited and "train.py:10" in facts.awaited.detail)
    assert (found["awaited"]["rank"], found["step"], found["nodes"]) == (2, 30, [HOST] * 3)
    job.write("continue")
    await_status(job, lambda facts: not facts.awaited)
    ended = assert_drains(job, nodes)
    assert ended["checkpoint"]["step"] == ended["step"] > 30
