"""Real launchers that share a host or a checkpoint directory, and lose the lighthouse's node.

The replicas average a number without PyTorch, so that the final value can be computed directly.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
from contextlib import suppress

import psutil
import pytest

from procguard.lighthouse.lease import read_lease
from tests.harness.ports import master_port, reserve_ports
from tests.harness.waiting import until
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.slow

REPLICA = """\
import os, sys, time
from pathlib import Path
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager
from procguard.snapshots.keeper import announce_directory  # this path also exists in earlier releases

name, rate, state = sys.argv[1], float(sys.argv[2]), {"total": np.zeros(1)}
if "DIRECTORY" in os.environ:
    announce_directory(Path(os.environ["DIRECTORY"]).absolute())
manager = Manager(RingProcessGroup(), state.update, lambda: state, min_replica_size=1)
while True:
    manager.start_quorum()
    values = np.array([rate, float(os.path.exists("finish"))])
    time.sleep(0.05)
    manager.allreduce([values]).wait()
    if manager.should_commit():
        state["total"] = state["total"] + values[0]
        with open(f"{name}.steps", "a") as file:
            print(manager.current_step(), manager.num_participants(), state["total"][0], file=file)
        if values[1]:
            break
manager.shutdown()
"""
WORKER = """\
import os, time
with open("rounds", "a") as file:
    print(os.environ["NODE"], os.environ["RANK"], os.environ["WORLD_SIZE"], file=file)
while not os.path.exists("finish"):
    time.sleep(0.05)
"""


def lines(path):
    return [line.split() for line in path.read_text().split("\n")[:-1]] if path.exists() else []


def await_steps(tmp_path, replicas, name="job"):
    """Wait for new steps with this many replicas."""
    path = tmp_path / f"{name}.steps"
    known = len(lines(path))
    until(lambda: sum(row[1] == str(replicas) for row in lines(path)[known:]) >= 6, f"{replicas} replicas")


def assert_exact(tmp_path, rate, name="job"):
    rows = lines(tmp_path / f"{name}.steps")
    assert all(float(total) == pytest.approx(rate * int(step)) for step, _, total in rows)
    steps = [int(row[0]) for row in rows]
    assert all(later >= max(steps[: at + 1]) - 1 for at, later in enumerate(steps[1:])), "steps were repeated"


def host_among(launchers):
    def hosts(launcher):
        with suppress(psutil.Error):
            children = psutil.Process(launcher.pid).children()
            return any("procguard.lighthouse.cli" in child.cmdline() for child in children)

    (host,) = [each for each in launchers if each.poll() is None and hosts(each)]
    return host


def finish(tmp_path, launchers):
    """End the job, check that the launchers which are left exit with 0, and return their output."""
    (tmp_path / "finish").touch()
    running = [each for each in launchers if each.poll() is None]
    output = "".join(each.communicate(timeout=90)[1] for each in running)
    assert [each.returncode for each in running] == [0] * len(running), output
    return output


def procguard(*arguments):
    command = [os.path.join(os.path.dirname(sys.executable), "procguard"), *arguments]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)


def test_with_one_command_on_every_node_a_spare_replaces_the_lost_host_of_the_lighthouse(run, tmp_path):
    options = "--replicas=2", "--nnodes=2", "--checkpoint-dir=shared", f"--master-port={reserve_ports()}"
    nodes = [run(REPLICA, *options, arguments=("job", "0.5")) for _ in range(2)]
    await_steps(tmp_path, 2)
    nodes.append(run(REPLICA, *options, arguments=("job", "0.5")))
    nodes[2].expect("waits as a spare")
    host_among(nodes).lose()
    await_steps(tmp_path, 2)
    status = json.loads(procguard("status", "--json", f"--checkpoint-dir={tmp_path / 'shared'}").stdout)
    assert sorted(each["state"] for each in status["jobs"][0]["members"]) == ["alive", "alive"]
    nodes.append(run(REPLICA, *options, arguments=("job", "0.5")))
    nodes[3].expect("waits as a spare")
    output = finish(tmp_path, nodes)
    assert "Took over the lighthouse" in output
    assert "This spare takes the place of node" in output
    assert_exact(tmp_path, 0.5)
    assert "outcome: finished" in procguard("status", f"--checkpoint-dir={tmp_path / 'shared'}").stderr
    report = json.loads(procguard("report", str(tmp_path / "shared"), "--json").stdout)
    assert [(each["first_step"], each["outcome"]) for each in report["launches"]] == [(0, "finished")]
    assert report["host_failures"] == [[socket.gethostname(), 1]]
    assert report["step"] == int(lines(tmp_path / "job.steps")[-1][0])
    assert "lost together with the lighthouse" in (tmp_path / "shared" / "report.html").read_text()


@pytest.mark.release
def test_with_master_addr_the_job_survives_node_0_and_replaced_nodes_find_the_successor(run, tmp_path):
    options = "--replicas=3", "--nnodes=3", "--master-addr=127.0.0.1", f"--master-port={master_port()}"

    def node(rank):
        return run(REPLICA, *options, f"--node-rank={rank}", arguments=("job", "2"), DIRECTORY="shared")

    nodes = [node(rank) for rank in range(3)]
    await_steps(tmp_path, 3)
    first = read_lease(tmp_path / "shared").number
    until(lambda: read_lease(tmp_path / "shared").number > first + 2, "renewals")
    nodes[0].lose()
    await_steps(tmp_path, 2)
    successor = host_among(nodes)
    holder = read_lease(tmp_path / "shared").holder
    nodes.append(node(0))
    await_steps(tmp_path, 3)
    other = 3 - nodes.index(successor)
    nodes[other].lose()
    await_steps(tmp_path, 2)
    nodes.append(node(other))
    await_steps(tmp_path, 3)
    assert read_lease(tmp_path / "shared").holder == holder
    finish(tmp_path, nodes)
    assert_exact(tmp_path, 2)


@pytest.mark.release
def test_a_frozen_host_that_wakes_after_a_takeover_follows_its_successor(run, tmp_path):
    options = "--replicas=2", "--nnodes=2", "--checkpoint-dir=shared", f"--master-port={reserve_ports()}"
    nodes = [run(REPLICA, *options, arguments=("job", "3")) for _ in range(2)]
    await_steps(tmp_path, 2)
    with host_among(nodes).frozen():
        await_steps(tmp_path, 1)
    await_steps(tmp_path, 2)
    assert "The lighthouse is now on" in finish(tmp_path, nodes)
    rows = lines(tmp_path / "job.steps")
    assert all(float(total) == pytest.approx(3 * int(step)) for step, _, total in rows)


def test_one_world_continues_on_a_spare_after_losing_the_host_of_its_rendezvous(run, tmp_path):
    options = "--nnodes=2", "--checkpoint-dir=shared", f"--rdzv-conf=lighthouse_port={reserve_ports()}"
    nodes = [run(WORKER, *options, NODE=name) for name in "ab"]
    until(lambda: len(lines(tmp_path / "rounds")) == 2, "the first round")
    nodes.append(run(WORKER, *options, NODE="c"))
    nodes[2].expect("Still waiting for a round")
    host = host_among(nodes)
    host.lose()
    second = until(lambda: (rows := lines(tmp_path / "rounds")[2:])[1:] and rows, "the second round")
    assert sorted(row[0] for row in second) == sorted({"a", "b", "c"} - {"ab"[nodes.index(host)]})
    assert sorted(row[1:] for row in second) == [["0", "2"], ["1", "2"]]
    finish(tmp_path, nodes)


@pytest.mark.release
def test_nodes_whose_checkpoint_directories_are_not_shared_do_not_train_separately(run, tmp_path):
    options = "--replicas=2", "--nnodes=2", f"--master-port={reserve_ports()}"
    nodes = [run(REPLICA, *options, f"--checkpoint-dir={name}", arguments=("job", "1")) for name in "ab"]
    for node in nodes:
        node.expect("a file system that all nodes share")
    assert not (tmp_path / "job.steps").exists()


@pytest.mark.release
def test_jobs_that_start_together_on_one_host_each_get_their_own_lighthouse(run, tmp_path):
    rates = {f"job{at}": 1 + at for at in range(3)}
    jobs = [run(REPLICA, "--replicas=2", arguments=(name, str(rate))) for name, rate in rates.items()]
    for name in rates:
        await_steps(tmp_path, 2, name)
    output = finish(tmp_path, jobs)
    assert len({line for line in output.splitlines() if "Started a lighthouse" in line}) == 3
    for name, rate in rates.items():
        assert_exact(tmp_path, rate, name)


@pytest.mark.release
@pytest.mark.parametrize("mode", [["--replicas=2"], pytest.param([], marks=pytest.mark.release)])
def test_a_second_multi_node_job_on_the_same_port_fails_and_does_not_join_the_first(run, tmp_path, mode):
    options = *mode, "--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={master_port()}"

    def node(name, rank):
        return run(WORKER, *options, f"--node-rank={rank}", arguments=(name,), NODE=name)

    first = [node("first", 0)]
    first[0].expect("Started a lighthouse" if mode else "Still waiting for a round")
    second = [node("second", rank) for rank in range(2)]
    assert (second[0].wait(60), "in use" in second[0].stderr.read()) == (2, True)
    assert (second[1].wait(60), "another job" in second[1].stderr.read()) == (2, True)
    first.append(node("first", 1))
    until(lambda: len(lines(tmp_path / "rounds")) == 2, "the first job's workers")
    finish(tmp_path, first)
    assert [row[0] for row in lines(tmp_path / "rounds")] == ["first", "first"]


@pytest.mark.release
@pytest.mark.parametrize("mode", [["--replicas=2"], []])
def test_a_node_that_joined_another_job_warns_and_leaves_once_its_own_node_0_starts(run, tmp_path, mode):
    options = *mode, "--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={master_port()}"

    def node(name, rank):
        return run(WORKER, *options, f"--node-rank={rank}", arguments=(name,), NODE=name)

    first, stray = node("first", 0), node("second", 1)
    stray.expect("node 0 has another command")
    until(lambda: len(lines(tmp_path / "rounds")) == 2, "the workers")
    assert node("second", 0).wait(60) == 2
    assert (stray.wait(60), "another job" in stray.stderr.read()) == (2, True)
    replacement = node("first", 1)
    until(lambda: [row[0] for row in lines(tmp_path / "rounds")].count("first") >= 2 + (not mode), "node 1")
    finish(tmp_path, [first, replacement])


@pytest.mark.release
def test_node_0_does_not_use_a_separate_lighthouse_that_has_its_port(run):
    with Lighthouse(f"--port={(port := reserve_ports())}") as lighthouse:
        lighthouse.listening()
        node = run(WORKER, "--replicas=2", f"--master-port={port}")
        assert (node.wait(60), f"port {port}" in node.stderr.read()) == (2, True)


@pytest.mark.release
def test_a_launcher_skips_a_port_that_another_server_has(run, tmp_path):
    with socket.create_server(("127.0.0.1", port := reserve_ports())):
        options = "--replicas=2", "--nnodes=2", "--checkpoint-dir=shared", f"--master-port={port}"
        nodes = [run(WORKER, *options, NODE=name) for name in "ab"]
        until(lambda: len(lines(tmp_path / "rounds")) == 2, "the workers")
        assert not read_lease(tmp_path / "shared").address.endswith(f":{port}")
        finish(tmp_path, nodes)
