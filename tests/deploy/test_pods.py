"""Runs the containers of the Kubernetes manifests locally, each in its own PID namespace.

One container runs the lighthouse (the coordination server), and the others run trainers.
"""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

from procguard.transport.zmq.key_files import make_directory
from tests.deploy.manifests import containers
from tests.deploy.pods import Pod, skip_reason
from tests.lighthouse.running import DEADLINE_S, free_ports

pytestmark = pytest.mark.skipif(bool(skip_reason()), reason=skip_reason())
START_S = 3 * DEADLINE_S
"""The startup timeout. It is long because several trainers import scikit-learn concurrently."""
TOKEN = "0123456789abcdef"
INDEX = "batch.kubernetes.io/job-completion-index"


class Cluster(NamedTuple):
    lighthouse: Pod
    page: httpx.Client
    start: Callable[[int], Pod]
    """Starts the trainer pod with this index."""

    def members(self) -> dict[str, str]:
        """The state of each replica, by name."""
        snapshot = self.page.get("/api/lighthouse").json()["snapshot"]
        return {
            member["replica_id"]: member["state"] for job in snapshot["jobs"] for member in job["members"]
        }

    def until(self, condition: Callable[[], object], *pods: Pod) -> None:
        deadline = time.monotonic() + START_S
        while not condition():
            logs = "\n".join(pod.log[-3000:] for pod in (self.lighthouse, *pods))
            assert time.monotonic() < deadline, f"{self.members()}\n{logs}"
            time.sleep(0.05)


@contextmanager
def cluster(directory: Path) -> Iterator[Cluster]:
    """Start a lighthouse with keys and a dashboard, and yield a cluster that can start trainers."""
    found, keys = containers(), directory / "keys"
    make_directory(keys, ["trainers", "page"], ["me"])
    os.rename(keys / "members" / "page.key", keys / "page.key")
    port, http_port = free_ports(), free_ports()
    replaced = {
        "procguard-lighthouse:29510": f"127.0.0.1:{port}",
        "--port=29510": f"--port={port}",
        "--http-port=8080": f"--http-port={http_port}",
    }
    with ExitStack() as stack:

        def start(file: str, name: str, labels: dict[str, str], keys: Path) -> Pod:
            environment = found[file].environment(labels, {"procguard-lighthouse/token": TOKEN})
            pod = Pod(found[file], directory / name, environment, replaced, {"/keys": keys})
            stack.callback(pod.close)
            return pod

        lighthouse = start("lighthouse.yaml", "lighthouse", {}, keys)
        client = httpx.Client(base_url=f"http://127.0.0.1:{http_port}", timeout=DEADLINE_S)
        page = stack.enter_context(client)

        def trainer(index: int) -> Pod:
            labels = {"job-name": "digits", "batch.kubernetes.io/controller-uid": "uid", INDEX: str(index)}
            return start("job.yaml", f"digits-{index}-{time.monotonic_ns()}", labels, keys / "members")

        yield Cluster(lighthouse, page, trainer)


def probe(page: httpx.Client, path: str) -> bool:
    """Probe an endpoint without a token, as the kubelet does."""
    try:
        return page.get(path, headers={"X-Forwarded-For": "192.0.2.1"}).is_success
    except httpx.TransportError:
        return False


def test_all_replicas_train_again_after_a_worker_is_killed_and_after_a_pod_is_replaced(
    tmp_path: Path,
) -> None:
    with cluster(tmp_path) as here:
        pods = [here.start(index) for index in range(3)]
        for kind in ("readinessProbe", "livenessProbe"):
            path = containers()["lighthouse.yaml"].spec[kind]["httpGet"]["path"]
            here.until(partial(probe, here.page, path))
        here.until(lambda: here.members() == dict.fromkeys("012", "alive"), *pods)
        here.until(lambda: all("3 replicas" in pod.log for pod in pods), *pods)

        # Kill only the worker process. Its pod keeps running and restarts it.
        os.kill(pods[0].worker(), signal.SIGKILL)
        here.until(lambda: "killed by SIGKILL" in pods[1].log, *pods)
        here.until(lambda: here.members() == dict.fromkeys("012", "alive"), *pods)

        assert pods[1].terminate() == 143
        here.until(lambda: here.members()["1"] == "left", *pods)
        pods[1] = here.start(1)
        here.until(lambda: "3 replicas" in pods[1].log, *pods)

        assert here.lighthouse.terminate() == 0
