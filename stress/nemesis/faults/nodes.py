"""Faults that cut a node's power or its network."""

from __future__ import annotations

import signal

from stress.nemesis import processes
from stress.nemesis.faults.registry import fault
from stress.nemesis.job import Job
from stress.nemesis.layout import Layout

OUTAGES_S = (3, 10, 20)
"""Trainers and agents have different heartbeat timeouts, and these durations lie on both sides of them."""


def _has_nodes(layout: Layout) -> bool:
    return layout.nodes > 1


@fault(restarts=1, fits=_has_nodes, is_slow=True)
def node(job: Job) -> None:
    """Cut the power of a node other than node 0, and launch it again."""
    _power_cycle(job, job.random.randrange(1, job.layout.nodes))


@fault(restarts=1, fits=_has_nodes, is_slow=True)
def node0(job: Job) -> None:
    """Cut the power of node 0, which hosts the lighthouse unless it is separate, and launch it again."""
    _power_cycle(job, 0)


def _power_cycle(job: Job, number: int) -> None:
    network, replicas = job.cluster.network, job.layout.replicas_on(number)
    job.log(f"victim: node {number}")
    job.episode.killed |= replicas
    job.cluster.expect_exit("killed", number)
    network.connect(number, False)
    processes.send(signal.SIGSTOP, network.pids(number))  # so that none reacts to another's exit
    while pids := network.pids(number) & processes.find():
        processes.send(signal.SIGKILL, pids)
    network.remove(number)
    has_lighthouse = number != 0 or job.layout.separate
    if has_lighthouse:
        job.expect_blame(*replicas)
        _restore_after_outage(job, number)
    else:
        with job.unable_to_commit():
            _restore_after_outage(job, number)
            job.recover()


def _restore_after_outage(job: Job, number: int) -> None:
    job.sleep(job.random.choice(OUTAGES_S))
    job.cluster.network.add(number)
    job.cluster.launch(number)


@fault(restarts=1, fits=_has_nodes, is_slow=True)
def partition(job: Job) -> None:
    """Disconnect a node other than node 0."""
    number = job.random.randrange(1, job.layout.nodes)
    job.log(f"victim: node {number}")
    job.cluster.network.connect(number, False)
    job.sleep(job.random.choice(OUTAGES_S))
    job.expect_blame(*job.layout.replicas_on(number))
    job.cluster.network.connect(number, True)


@fault(fits=lambda layout: layout.separate, is_slow=True)
def lighthouse_cut(job: Job) -> None:
    """Make the separate lighthouse unreachable for 20 seconds, which is within its lease."""
    job.wait_for_lease()
    job.cluster.network.connect(None, False)
    job.sleep(20)
    job.cluster.network.connect(None, True)
    job.recover(steps=15)  # agents react to the outage only after they have reconnected
