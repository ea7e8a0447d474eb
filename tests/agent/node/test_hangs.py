"""Recovery from a permanent hang in one replica of a real job with two data-parallel replicas."""

from __future__ import annotations

import pytest

from benchmarks import hang_soak
from benchmarks.quickstart_job import running

HANG = """\
        if (REPLICA, RANK) == (1, 0) and manager.current_step() >= 8 and not os.path.exists("hung"):
            open("hung", "w").close()
            log("hang")
            __import__("ctypes").PyDLL(None).sleep(1000)
"""


@pytest.mark.release
@pytest.mark.parametrize("ranks_per_replica", [1, 2])
def test_a_replica_that_hangs_while_holding_the_gil_is_restarted_after_the_timeout(ranks_per_replica):
    """Only the hung replica restarts. It rejoins, and the final weights match those of a reference run."""
    pytest.importorskip("torch")
    loop = hang_soak.LOOP.replace("        is_chosen =", HANG + "        is_chosen =")
    loop = loop.replace("checkpoint_dir=", "timeout=timedelta(seconds=25), checkpoint_dir=")
    with running(hang_soak.SETUP + loop, ranks_per_replica) as job:
        job.wait(lambda: len(job.events("start")) == 3 * ranks_per_replica, "the restart")
        (hang,) = job.events("hang")
        starts = job.events("start", hang["at"])
        assert all(each["replica"] == 1 and each["at"] >= hang["at"] + 24 for each in starts)
        assert "this replica was left behind" in job.console()
        hang_soak.await_steps_together(job, 2 * ranks_per_replica)
        steps = hang_soak.order(job, "end")
        job.finish()
        assert job.error(hang_soak.reference(steps)) < hang_soak.TOLERANCE
