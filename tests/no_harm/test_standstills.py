"""Healthy jobs that resemble a certain deadlock are not restarted.

``tests/agent/scenarios/world_look_alikes.txt`` has the same cases in virtual time.
"""

from __future__ import annotations

import signal
import sys

import pytest

from stress.nemesis.hosts import host_name
from stress.nemesis.node_loss.job import lighthouse_host
from tests.agent.hangs.standstill_job import StandstillJob
from tests.harness.devices import ON_GPU

pytestmark = pytest.mark.slow

pytest.importorskip("torch")

DEBUGGER = """
import ctypes, os, sys
ATTACH, DETACH, pid, ptrace = 16, 17, int(sys.argv[1]), ctypes.CDLL(None).ptrace
if ptrace(ATTACH, pid, None, None):
    sys.exit("denied")
os.waitpid(pid, 0)
print("attached", flush=True)
sys.stdin.read()
ptrace(DETACH, pid, None, None)
"""


def assert_undisturbed(world):
    for output in world.finish():
        assert "No failures" in output and "Starting restart" not in output, output


@pytest.mark.subset("evaluation")
@pytest.mark.parametrize(
    "act",
    [
        "evaluation",
        "evaluation_during_an_asynchronous_collective",
        "evaluation_on_a_thread",
        "long_kernel_on_one_rank",
        "long_kernel_during_an_asynchronous_collective",
        "native_call_on_the_line_of_a_wait",
        *(["event_before_a_collective"] if ON_GPU else []),
        "uneven_pipeline",
    ],
)
def test_one_rank_may_keep_the_others_waiting(job, act):
    world = StandstillJob(job, act)
    world.await_samples()
    assert_undisturbed(world)


@pytest.mark.release
def test_a_debugger_may_hold_a_rank(job):
    world = StandstillJob(job, "evaluation")
    debugger = job.spawn(sys.executable, "-c", DEBUGGER, world.pids[0])
    if debugger.expect("attached|denied")[0] == "denied":
        pytest.skip("this machine forbids ptrace")
    world.await_samples()
    debugger.communicate()
    assert_undisturbed(world)


@pytest.mark.release
def test_the_workers_may_be_suspended_and_resumed_node_by_node(job):
    world = StandstillJob(job, "evaluation", nodes=3, is_quick=False)
    workers = [(int(job.lines(f"pid.{rank}")[1].rpartition("-")[2]), world.pids[rank]) for rank in range(3)]
    for host, pid in workers[:2]:
        job.hosts.kill(host, pid, signal.SIGSTOP)
        world.await_samples(4, "STOPPED_RANK")
    job.hosts.kill(*workers[2], signal.SIGSTOP)
    world.await_samples(25)
    for host, pid in workers[1:]:
        job.hosts.kill(host, pid, signal.SIGCONT)
        world.await_samples(4, "STOPPED_RANK")
    job.hosts.kill(*workers[0], signal.SIGCONT)
    assert_undisturbed(world)


@pytest.mark.release
@pytest.mark.parametrize("act", ["large_collective", "large_transfers"])
def test_communication_may_be_slow(job, act):
    world = StandstillJob(job, act, nodes=3)
    for node in range(3):
        throttle = "tc qdisc add dev eth0 root tbf rate 8mbit burst 64kb latency 50ms"
        job.spawn(*job.hosts.network.prefix(node), *throttle.split()).finish()
    job.write("go")
    world.await_samples()
    assert_undisturbed(world)


@pytest.mark.release
def test_a_link_may_go_down_and_return(job):
    world = StandstillJob(job, "large_collective", nodes=3, is_quick=False)
    ends = [node for node in range(3) if host_name(node) != lighthouse_host(job.directory / "run")]
    job.hosts.network.connect_pair(*ends, False)
    job.write("go")
    world.await_samples(3, "BROKEN_LINK")
    job.hosts.network.connect_pair(*ends, True)
    assert_undisturbed(world)
