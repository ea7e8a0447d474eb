"""torchft's ``DiLoCo`` ends with the same weights on ProcGuard's Manager as on torchft's own."""

from __future__ import annotations

import json
import signal
from contextlib import closing
from pathlib import Path

import pytest

from tests.harness.forkserver import ForkServer
from tests.harness.job import Job
from tests.harness.ports import reserve_ports
from tests.lighthouse.running import Lighthouse

pytestmark = pytest.mark.py311("torchft")

SCRIPT = Path(__file__).with_name("diloco_train.py")
TORCHFT_LIGHTHOUSE = """
import signal, sys
from torchft.coordination import LighthouseServer
server = LighthouseServer(f"127.0.0.1:{sys.argv[1]}", min_replicas=2)
print("listening", flush=True)
signal.pause()
"""
OPTIONS = {
    "plain": {},
    "buckets": {"use_bucketization": True},
    "streaming": {"fragment_sync_delay": 1, "fragment_update_alpha": 0.5},
}


@pytest.fixture(scope="module")
def forkserver():
    modules = "torch._dynamo", "torchft", "procguard.adapters.torch"
    with closing(ForkServer("tests.harness.script_forkserver", *modules)) as forkserver:
        yield forkserver


def train(job, forkserver, library, port, options):
    """Return the weights of both replicas after a kill and a rejoin."""
    directory = job.directory / library
    directory.mkdir()
    variables = {"LIBRARY": library, "LIGHTHOUSE": f"http://127.0.0.1:{port}", "DILOCO": json.dumps(options)}

    def start(replica, **more):
        return job.fork(forkserver, directory, SCRIPT, REPLICA_GROUP_ID=replica, **variables, **more)

    survivor = start(0)
    assert start(1).wait() == -signal.SIGKILL, job.logs()
    replicas = survivor, start(1, IS_RESTART=1)
    assert job.wait(replicas) == [0, 0], job.logs()
    return [replica.events_of("ended")[0]["weights"] for replica in replicas]


@pytest.mark.subset("buckets")
@pytest.mark.parametrize("name", OPTIONS)
def test_the_weights_equal_torchfts_after_a_kill_and_a_rejoin(forkserver, tmp_path, name):
    with Job(tmp_path) as job, Lighthouse("--port=0") as lighthouse:
        port = reserve_ports()
        server = job.fork(forkserver, tmp_path, job.write("server.py", TORCHFT_LIGHTHOUSE), port)
        job.until(lambda: "listening" in server.output, "torchft's lighthouse")
        expected = train(job, forkserver, "torchft", port, OPTIONS[name])
        assert train(job, forkserver, "procguard", lighthouse.listening().port, OPTIONS[name]) == expected
