"""Jobs on hosts with their own network and host name, compared with one plain PyTorch process."""

from __future__ import annotations

import pytest

from stress.nemesis.hosts import Names
from stress.nemesis.network import address
from tests.harness.job import TORCHRUN

pytestmark = pytest.mark.slow


def static(host):
    return "--nnodes=2", "--master-addr=node-0", f"--node-rank={host}"


def c10d(host):
    return "--nnodes=2", "--rdzv-backend=c10d", "--rdzv-endpoint=node-0", "--rdzv-id=x"


def separate_lighthouse(host):
    return "--nnodes=2", "--rdzv-backend=procguard", f"--rdzv-endpoint={address(2)}", "--rdzv-id=x"


@pytest.mark.release
@pytest.mark.parametrize(
    ("replicas", "workers"),
    [(2, 2), (1, 1)],
    ids=["two ranks per replica", "a replica that spans nodes"],
)
def test_replicas_train_if_each_host_name_is_loopback_on_its_own_host(training, replicas, workers):
    training.use_hosts(2, Names.DEBIAN)
    options = f"--replicas={replicas}", f"--nproc-per-node={workers}"
    nodes = [training.node(*options, *static(host), host=host) for host in (0, 1)]
    training.await_steps(replicas)
    training.finish(nodes, ranks=2 * workers)


@pytest.mark.subset("static")
@pytest.mark.parametrize("rendezvous", [static, c10d, separate_lighthouse])
def test_one_replica_on_two_nodes_trains_through_a_restart(training, rendezvous):
    training.use_hosts(3, Names.NONE if rendezvous is separate_lighthouse else Names.DEBIAN)
    if rendezvous is separate_lighthouse:
        training.spawn("procguard-lighthouse", "--bind=0.0.0.0", "--insecure", "--http-port=0", host=2)
    has_crashed = training.inject("os._exit(1)", when="(rank, step) == (1, 2)")
    nodes = [training.node("--max-restarts=1", *rendezvous(host), host=host) for host in (0, 1)]
    training.until(has_crashed, "rank 1 crashes")
    training.finish(nodes, ranks=2)


@pytest.mark.release
def test_prepare_keeps_gloo_off_loopback_under_torchrun(training):
    training.use_hosts(2, Names.DEBIAN)
    nodes = [training.node(*static(host), launcher=TORCHRUN, host=host) for host in (0, 1)]
    training.await_steps(replicas=1)
    training.finish(nodes, ranks=2)


@pytest.mark.release
def test_the_job_survives_the_loss_of_a_node(training):
    training.use_hosts(2)
    options = "--replicas=2", "--nnodes=2", "--checkpoint-dir=run"
    survivor, _ = (training.node(*options, host=host) for host in (0, 1))
    training.await_steps(replicas=2)
    training.hosts.lose(1)
    training.await_steps(replicas=1)
    training.finish([survivor], ranks=1)
