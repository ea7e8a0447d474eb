"""A second fault while a killed replica recovers."""

from __future__ import annotations

from stress.nemesis.directory import Order
from stress.nemesis.faults.registry import fault
from stress.nemesis.job import Job
from stress.nemesis.plan import Feature


@fault(restarts=2, needs=[Feature.BALLAST])
def heal_source(job: Job) -> None:
    """SIGKILL a replica, and then its source during the state transfer."""
    replica = job.victim()
    for other in job.replicas:
        if other != replica:
            job.order(other, "serve", Order("kill", delay_s=job.random.uniform(0.01, 0.06)), rank=0)
    job.kill(replica)
    job.wait(lambda: job.events("obeyed"), "a source to serve its state")
    job.directory.cancel_orders()
    with job.unable_to_commit():
        job.sleep(0.5)  # for sources that had already read their order
        job.episode.killed |= (sources := {event.replica for event in job.events("obeyed")})
        job.expect_blame(*sources)
        if job.episode.destroys_state:
            job.recover()


@fault(restarts=2)
def heal_receiver(job: Job) -> None:
    """SIGKILL a replica, and again while it loads the state."""
    job.order(replica := job.victim(), "load", Order("kill"))
    job.kill(replica)
    job.wait(lambda: job.events("obeyed", replica), f"replica {replica} to load the state")
    job.expect_blame(replica)


@fault(restarts=1, is_slow=True)
def heal_source_stop(job: Job) -> None:
    """SIGKILL a replica, and suspend all that hold the state until after it has come back."""
    replica = job.victim()
    job.kill(replica)
    job.sleep(1)  # the others continue, and the victim is still importing
    others = [job.random.choice(job.ranks(other)) for other in job.replicas if other != replica]
    with job.unable_to_commit(), job.suspended(others):
        job.wait(lambda: job.events("ready", replica), f"replica {replica} to come back")
        job.sleep(5)
