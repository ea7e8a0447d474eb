"""Multi-node jobs with real agent processes, in which nodes fail, leave and join.

An agent is the ``procguard-run`` process of one node; ``procguard-run`` replaces torchrun. The lighthouse is
the rendezvous server. It runs either as a separate process or inside the agent of node 0. A spare is a node
that waits because the job already has its maximum number of nodes. The retry code is exit code 200, which
means that the job may succeed if it is launched again.
"""

from __future__ import annotations

import signal
from pathlib import Path

import pytest

from tests.agent.conftest import Run, first_words
from tests.harness.job import Job
from tests.harness.ports import master_port, reserve_ports
from tests.harness.process import Subprocess
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

PROGRAM = """\
import os, sys, time
name, start = os.environ.get("NODE_NAME") or sys.argv[1], os.environ["TORCHELASTIC_RESTART_COUNT"]
line = " ".join(os.environ[key] for key in ("RANK", "WORLD_SIZE", "TORCHELASTIC_RESTART_COUNT"))
with open(name, "a") as file:
    file.write(line + "\\n")
while not os.path.exists("end"):
    if os.path.exists(f"{name}.fail{start}"):
        sys.exit(5)
    if os.path.exists(f"{name}.done"):
        break
    if os.path.exists(f"{name}.unfit"):
        sys.exit(94)
    time.sleep(0.01)
"""


class Agents:
    """The agents of one job. Each worker appends its rank, world size and restart count to a file.

    The file is named after the worker's agent.
    """

    def __init__(self, job: Job, *options: str) -> None:
        self._job, self.options = job, options
        self.directory, self.touch = job.directory, job.write

    def agent(self, name: str, *options: str) -> Subprocess:
        return self._job.launch(PROGRAM, *self.options, *options, arguments=(name,))

    def wait_for_starts(self, name: str, *lines: str) -> None:
        """Wait until the agent's file contains exactly ``lines``, one per worker start."""
        self._job.until(lambda: self._job.lines(name) == list(lines), f"{lines} in {name}")


def wait_until_spare(agent: Subprocess) -> Subprocess:
    """Wait until the agent logs that it is a spare, and return it."""
    line = agent.stderr.readline()
    assert "Still waiting for a round" in line
    assert "the job is full, so this node is a spare" in line
    return agent


@pytest.fixture
def nodes(job: Job, tmp_path: Path, lighthouse_address: str) -> Agents:
    options = (
        f"--rdzv-endpoint={lighthouse_address}",
        f"--rdzv-id={tmp_path.name}",
        "--rdzv-conf=last_call_timeout=1",
    )
    return Agents(job, *options)


@pytest.mark.core
def test_a_failure_on_one_node_restarts_the_workers_of_all_nodes(nodes: Agents) -> None:
    agents = [nodes.agent(name, "--nnodes=2", "--max-restarts=1", f"--node-rank={name}") for name in "01"]
    for name in "01":
        nodes.wait_for_starts(name, f"{name} 2 0")
    nodes.touch("1.fail0")
    for name in "01":
        nodes.wait_for_starts(name, f"{name} 2 0", f"{name} 2 1")
    nodes.touch("0.fail1")
    errors = [agent.communicate()[1] for agent in agents]
    assert agents[0].returncode == 5
    assert "First observed failure on rank 0" in errors[0]
    assert "Job status: " in errors[0]
    assert agents[1].returncode == 1
    assert "reached: workers failed on" in errors[1]


def test_workers_restart_with_the_new_world_size_when_a_node_joins_and_when_it_is_killed(
    nodes: Agents,
) -> None:
    """Neither restart counts toward ``--max-restarts``, and the job succeeds."""
    first = nodes.agent("a", "--nnodes=1:2")
    nodes.wait_for_starts("a", "0 1 0")
    second = nodes.agent("b", "--nnodes=1:2")
    nodes.wait_for_starts("a", "0 1 0", "0 2 0")
    nodes.wait_for_starts("b", "1 2 0")
    second.kill()
    nodes.wait_for_starts("a", "0 1 0", "0 2 0", "0 1 0")
    nodes.touch("end")
    _, errors = first.communicate()
    assert first.returncode == 0, errors
    assert errors.count("Restarting all workers (not counted toward --max-restarts)") == 2


@pytest.mark.release
def test_a_node_leaves_on_sigterm_and_the_job_continues(nodes: Agents) -> None:
    first, second = (nodes.agent(name, "--nnodes=1:2") for name in "ab")
    until(
        lambda: nodes.directory.joinpath("b").exists() and nodes.directory.joinpath("a").exists(),
        "both nodes start",
    )
    second.send_signal(signal.SIGTERM)
    second.communicate()
    assert second.returncode == 128 + signal.SIGTERM
    until(lambda: (nodes.directory / "a").read_text().endswith("0 1 0\n"), "a round with one node")
    nodes.touch("end")
    first.communicate()
    assert first.returncode == 0


def test_a_spare_replaces_a_node_that_is_killed_or_whose_worker_reports_a_bad_node(nodes: Agents) -> None:
    """A worker exits with code 94 to report that it cannot run on its node."""
    first = nodes.agent("a", "--nnodes=1")
    nodes.wait_for_starts("a", "0 1 0")
    spares = {name: nodes.agent(name, "--nnodes=1") for name in "bcde"}
    for spare in spares.values():
        wait_until_spare(spare)
    first.kill()

    def started_spares() -> set[str]:
        return {name for name in spares if (nodes.directory / name).exists()}

    until(lambda: len(started_spares()) == 1, "a spare starts")
    (unfit,) = started_spares()
    nodes.touch(f"{unfit}.unfit")
    until(lambda: len(started_spares()) == 2, "a second spare starts")
    terminated = spares.pop((set(spares) - started_spares()).pop())
    terminated.send_signal(signal.SIGTERM)
    terminated.communicate()
    assert terminated.returncode == 128 + signal.SIGTERM, "a spare also exits on SIGTERM"
    nodes.touch("end")
    _, errors = spares.pop(unfit).communicate()
    assert "exit code 94 (cannot run on this node)" in errors
    for spare in spares.values():
        _, errors = spare.communicate()
        assert spare.returncode == 0, "an unused spare also succeeds"
        assert first_words(errors) in ([], ["Running", "Finished"])


@pytest.mark.release
def test_a_job_with_torchrun_static_rendezvous_options_runs_without_a_separate_lighthouse(job: Job) -> None:
    port = master_port()
    nodes = Agents(job, "--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={port}")
    # The nodes run one command. With different arguments and no job ID, they would warn of a possible mix-up.
    agents = [job.launch(PROGRAM, *nodes.options, f"--node-rank={rank}", NODE_NAME=rank) for rank in "10"]
    for name in "01":
        nodes.wait_for_starts(name, f"{name} 2 0")
    nodes.touch("end")
    of_node_1, of_node_0 = (agent.communicate()[1] for agent in agents)
    assert first_words(of_node_0) == first_words(of_node_1) == ["Running", "Finished"]
    assert "The job depends on this node" in of_node_0
    assert [agent.returncode for agent in agents] == [0, 0]


@pytest.mark.release
def test_node_1_exits_with_the_retry_code_when_node_0_and_its_lighthouse_are_stopped(job: Job) -> None:
    port = master_port()
    options = ("--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={port}")
    nodes = Agents(job, *options, "--rdzv-conf=connect_timeout=5")
    first, second = (nodes.agent(name, f"--node-rank={name}") for name in "01")
    nodes.wait_for_starts("1", "1 2 0")
    first.send_signal(signal.SIGINT)
    _, errors = second.communicate()
    assert second.returncode == 200
    assert f"127.0.0.1:{port + 10}" in errors


@pytest.mark.release
def test_a_finished_node_exits_with_the_retry_code_if_node_0_and_its_lighthouse_are_killed(job: Job) -> None:
    """Node 1's worker succeeds, but node 0, which hosts the lighthouse, is killed before it finishes."""
    options = ("--nnodes=2", f"--master-port={master_port()}", "--rdzv-conf=connect_timeout=3")
    nodes = Agents(job, *options)
    nodes.touch("1.done")
    first, second = (nodes.agent(name, f"--node-rank={name}") for name in "01")
    nodes.wait_for_starts("1", "1 2 0")
    first.kill()
    second.communicate()
    assert second.returncode == 200


@pytest.mark.release
def test_two_concurrent_jobs_with_consecutive_master_ports_both_succeed(job: Job) -> None:
    port, nodes = master_port(), Agents(job, "--nnodes=2")
    places = [(each, rank) for each in (port, port + 1) for rank in (0, 1)]
    agents = [nodes.agent(f"{p}-{rank}", f"--master-port={p}", f"--node-rank={rank}") for p, rank in places]
    for each, rank in places:
        nodes.wait_for_starts(f"{each}-{rank}", f"{rank} 2 0")
    nodes.touch("end")
    assert [agent.wait(60) for agent in agents] == [0] * 4


@pytest.mark.release
def test_using_a_separate_lighthouse_without_a_rendezvous_id_is_a_usage_error(
    run: Run, lighthouse_address: str
) -> None:
    agent = run(PROGRAM, f"--rdzv-endpoint={lighthouse_address}", "--nnodes=2")
    _, errors = agent.communicate()
    assert agent.returncode == 2
    assert "--rdzv-id" in errors


@pytest.mark.release
def test_an_agent_exits_with_the_retry_code_if_no_peer_joins_or_the_lighthouse_is_unreachable(
    run: Run, lighthouse_address: str
) -> None:
    alone = run(
        PROGRAM,
        f"--rdzv-endpoint={lighthouse_address}",
        "--rdzv-id=alone",
        "--nnodes=2",
        "--rdzv-conf=join_timeout=1",
    )
    assert "'alone' timed out" in alone.communicate()[1]
    assert alone.returncode == 200
    port = reserve_ports()
    lost = run(
        PROGRAM, f"--rdzv-endpoint=127.0.0.1:{port}", "--rdzv-id=lost", "--rdzv-conf=connect_timeout=0.5"
    )
    assert f"127.0.0.1:{port}" in lost.communicate()[1]
    assert lost.returncode == 200
