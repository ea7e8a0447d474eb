"""Certain deadlocks in real jobs, and the evidence about links. The rules have scenario files."""

from __future__ import annotations

import os
import socket
import subprocess
from contextlib import closing, suppress
from importlib.metadata import version

import pytest
from packaging.version import Version

from procguard.agent.hangs.links import LinkProbe
from procguard.system.network.connections import Connection, connections_of
from stress.nemesis.hosts import host_name
from stress.nemesis.network import address
from stress.nemesis.node_loss.job import lighthouse_host
from tests.agent.hangs.standstill_job import StandstillJob
from tests.harness.devices import ON_GPU


def test_a_peer_that_does_not_read_leaves_data_in_flight_but_is_not_silent():
    with (
        socket.create_server(("127.0.0.7", 0)) as server,
        socket.create_connection(server.getsockname()) as own,
    ):
        own.setblocking(False)
        with suppress(BlockingIOError):
            while True:
                own.send(bytes(1 << 20))
        (found,) = [each for each in connections_of(os.getpid()) if each.remote_address == "127.0.0.7"]
        assert found.local_address == own.getsockname()[0] and found.unsent_bytes > 0
        assert LinkProbe().describe([found]).silent == ()


def test_a_link_is_down_only_if_both_a_connection_and_the_probe_fail():
    with closing(LinkProbe()) as first, closing(LinkProbe()) as second:
        lossy, silent = (first.describe([Connection("127.0.0.2", "127.0.0.3", 9, count)]) for count in (1, 5))
        sockets = [Connection("127.0.0.3", "127.0.0.2", 0, 0)]
        second.probe(second.describe(sockets), {0: lossy})
        assert not second.describe(sockets).port
        second.probe(second.describe(sockets), {0: silent})
        nodes = {1: second.describe(sockets)}
        assert first.probe(silent, nodes) == ()
        second._listener.shutdown(socket.SHUT_RD)
        assert (first.probe(lossy, nodes), first.probe(silent, nodes)) == ((), (1,))


@pytest.mark.subset("mismatch-mismatched collectives: rank 1")
@pytest.mark.slow
@pytest.mark.parametrize(
    ("act", "cause"),
    [
        ("mismatch", "mismatched collectives: rank 1"),
        ("cycle", "barrier #2 of group 1"),
        ("cycle_in_a_first_collective", "in cycle_in_a_first_collective"),
        pytest.param(
            "cycle_in_a_first_collective",
            "called barrier #1 of group 2",
            marks=pytest.mark.xfail(
                ON_GPU and Version(version("torch")).release < (2, 15),
                strict=True,
                reason="the legacy NCCL backend does not record a group's first call",
            ),
        ),
        ("metric_on_one_rank", "called all_reduce #11 in metric_on_one_rank"),
        ("cycle_of_receives", "waited for each other"),
        ("stopped_rank", "has suspended rank 1"),
    ],
)
def test_a_certain_deadlock_is_named_and_restarted_without_the_timeout(job, act, cause):
    pytest.importorskip("torch")
    (output,) = StandstillJob(job, act).finish()
    assert cause in output.partition("Starting restart 1")[0] and "1 failure" in output, output


@pytest.mark.release
@pytest.mark.xfail(ON_GPU, strict=True, reason="a receive that waits on the GPU is no evidence of a cycle")
def test_a_cycle_of_receives_between_connected_ranks_is_restarted_without_the_timeout(job):
    pytest.importorskip("torch")
    (launcher,) = StandstillJob(job, "cycle_of_receives_between_connected_ranks").launchers
    found = launcher.expect("Possible hang|Starting restart 1")[0]
    launcher.lose()
    assert found == "Starting restart 1"


@pytest.mark.release
def test_without_a_spare_all_nodes_name_a_broken_link_and_wait_for_it_after_one_restart(job):
    pytest.importorskip("torch")
    world = StandstillJob(job, "large_collective", nodes=3)
    ends = [node for node in range(3) if host_name(node) != lighthouse_host(job.directory / "run")]
    for own, peer in (ends, reversed(ends)):  # as behind a router, new connections get no error
        keep_address = "ip", "neighbor", "change", address(peer), "dev", "eth0", "nud", "permanent"
        subprocess.run([*job.hosts.network.prefix(own), *keep_address], check=True)
    job.hosts.network.connect_pair(*ends, False)
    job.write("go")
    end = "|".join(map(host_name, ends))
    for launcher in world.launchers:
        launcher.expect(f"the link between ({end}) and ({end}) is down")
        launcher.expect("Starting restart 1")
    world.await_samples(cause="BROKEN_LINK")
    job.hosts.network.connect_pair(*ends, True)
    assert all("1 failure" in output for output in world.finish())


@pytest.mark.release
def test_a_new_job_outlasts_a_broken_link_on_which_new_connections_fail_at_once(job):
    """Under torchrun, the old connections would wait for the link for about 15 minutes."""
    pytest.importorskip("torch")
    world = StandstillJob(job, "large_collective", nodes=3, is_ordered=True)
    network = job.hosts.network
    ends = 1, 2  # both can reach rank 0's store, for which they would wait
    network.connect_pair(*ends, False)
    job.write("go")
    launcher = world.launchers[0]
    launcher.expect("the link between .* is down")
    for node in ends:  # after a minute without an answer, the kernel would forget the peer's address too
        subprocess.run([*network.prefix(node), "ip", "neighbor", "flush", "all"], check=True)
    for restart in range(1, 5):  # the default limit is 3
        launcher.expect(f"Starting restart {restart}")
    network.connect_pair(*ends, True)
    assert all("Finished" in output for output in world.finish())
