"""Runs the containers of the Kubernetes manifests locally, each in its own PID namespace.

One container runs the lighthouse (the coordination server), and the others run trainers.
"""

from __future__ import annotations

import json
import os
import signal
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

import httpx
import numpy as np
import pytest

from procguard.lighthouse.lease import read_lease
from procguard.transport.zmq.key_files import make_directory
from tests.deploy.manifests import containers
from tests.deploy.pods import Pod, skip_reason
from tests.harness.ports import reserve_ports
from tests.harness.waiting import DEADLINE_S, LONG_DEADLINE_S, until

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(bool(skip_reason()), reason=skip_reason()),
]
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
        def details() -> str:
            return "\n".join([str(self.members()), *(pod.log[-3000:] for pod in (self.lighthouse, *pods))])

        until(condition, details, LONG_DEADLINE_S, pause_s=0.05)


@contextmanager
def cluster(directory: Path) -> Iterator[Cluster]:
    """Start a lighthouse with keys and a dashboard, and yield a cluster that can start trainers."""
    found, keys = containers(), directory / "keys"
    make_directory(keys, ["trainers", "page"], ["me"])
    os.rename(keys / "members" / "page.key", keys / "page.key")
    port, http_port = reserve_ports(), reserve_ports()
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
            return start(
                "job-with-keys.yaml", f"digits-{index}-{time.monotonic_ns()}", labels, keys / "members"
            )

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
        here.until(lambda: all(", 3 replicas" in pod.log for pod in pods), *pods)

        # Kill only the worker process. Its pod keeps running and restarts it.
        os.kill(pods[0].worker(), signal.SIGKILL)
        here.until(lambda: "killed by SIGKILL" in pods[1].log, *pods)
        here.until(lambda: here.members() == dict.fromkeys("012", "alive"), *pods)

        assert pods[1].terminate() == 143
        here.until(lambda: here.members()["1"] == "left", *pods)
        pods[1] = here.start(1)
        here.until(lambda: ", 3 replicas" in pods[1].log, *pods)

        assert here.lighthouse.terminate() == 0


SAVER = """\
import os, sys, time
from pathlib import Path
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

directory = Path(os.environ["PROCGUARD_CHECKPOINT_DIR"])
print("started")
manager = Manager(RingProcessGroup(), lambda state: None, dict, min_replica_size=2)
while manager.current_step() < 3:
    manager.start_quorum()
    manager.allreduce([np.ones(1)]).wait()
    manager.should_commit()
manager.shutdown()
if os.environ["REPLICA_GROUP_ID"] == "1":
    print("saving")
    while not (directory / "exit").exists():
        time.sleep(0.05)
    sys.exit(int((directory / "exit").read_text()))
"""


@pytest.fixture
def start_pod(tmp_path):
    """Yield a function that starts a pod of job.yaml in a Job of two, given substitutions for its command."""
    container = containers()["job.yaml"]
    size = {"--replicas=3": "--replicas=2", "--nnodes=3": "--nnodes=2"}
    with ExitStack() as stack:

        def start(replaced, uid="uid"):
            environment = container.environment({"batch.kubernetes.io/controller-uid": uid}, {})
            environment |= {"PET_MASTER_PORT": str(reserve_ports()), "PYTHONPATH": "/checkpoints"}
            directory, volumes = (
                tmp_path / f"pod-{time.monotonic_ns()}",
                {"/checkpoints": tmp_path / "shared"},
            )
            pod = Pod(container, directory, environment, size | replaced, volumes)
            stack.callback(pod.close)
            return pod

        yield start


@pytest.mark.release
def test_the_job_survives_the_lighthouses_pod_and_saves_its_model_and_a_recreated_job_resumes(
    start_pod, tmp_path
):
    directory = tmp_path / "shared/digits"
    host = start_pod({})
    until(lambda: read_lease(directory), "a lighthouse")
    other = start_pod({})
    until(lambda: ", 2 replicas" in host.log + other.log, "both replicas train", LONG_DEADLINE_S)
    host.close()
    replacement = start_pod({})
    until(lambda: ", 2 replicas" in replacement.log, "the replacement trains", LONG_DEADLINE_S)
    assert [pod.terminate() for pod in (other, replacement)] == [143, 143]

    def saved_step():
        with np.load(directory / "digits.npz") as saved:
            return json.loads(saved["manager"].item())["step"]

    end = saved_step() + 50
    pods = [start_pod({"--steps=20000": f"--steps={end}"}, "new uid") for _ in range(2)]
    assert [pod.exit_code() for pod in pods] == [0, 0]
    assert saved_step() == end
    assert "step 100:" not in pods[0].log + pods[1].log


@pytest.mark.release
@pytest.mark.parametrize("save", ["succeeds", "crashes", "is evicted"])
def test_all_pods_succeed_only_if_the_final_save_did_and_a_late_pod_does_not_train(start_pod, tmp_path, save):
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared/saver.py").write_text(SAVER)
    script = {"procguard.demo.train_digits": "saver"}
    pods = [start_pod(script) for _ in range(2)]
    (saver,) = until(lambda: [pod for pod in pods if "saving" in pod.log], "the final save")
    (other,) = set(pods) - {saver}
    directory = tmp_path / "shared/digits"

    def has_other_succeeded():
        outcome = read_lease(directory).outcome
        return outcome and any(each.exit_code == 0 for each in outcome.departures)

    until(has_other_succeeded, "the other replica exits")
    late = start_pod(script)
    if save == "is evicted":
        assert saver.terminate() == 143
    else:
        (directory / "code").write_text("0" if save == "succeeds" else "1")
        (directory / "code").rename(directory / "exit")
        assert saver.exit_code() == (0 if save == "succeeds" else 93), saver.log
    assert other.exit_code() == 0
    if save != "crashes":
        assert late.exit_code() == (0 if save == "succeeds" else 93), late.log
    assert "started" not in late.log


@pytest.fixture
def start_one_world_pod(tmp_path):
    pytest.importorskip("torch")
    container = containers()["one-world.yaml"]
    replaced = {"=gpu": "=1", "--auto-prepare": "--module", "/app/train.py": "tests.interop.loop_script"}
    with ExitStack() as stack:

        def start(name):
            environment = container.environment({"batch.kubernetes.io/controller-uid": "uid"}, {})
            pod = Pod(container, tmp_path / name, environment, replaced, {"/checkpoints": tmp_path})
            stack.callback(pod.close)
            return pod

        yield start


@pytest.mark.release
def test_a_spare_replaces_a_deleted_pod_of_one_world_and_all_pods_succeed(tmp_path, start_one_world_pod):
    container = containers()["one-world.yaml"]

    def training_pods():
        return [pod for pod in pods if "trains from step" in pod.log]

    pods = [start_one_world_pod(name) for name in "abc"]
    until(lambda: len(training_pods()) == 2, lambda: pods[0].log, LONG_DEADLINE_S)
    deleted, survivor = training_pods()
    (spare,) = set(pods) - {deleted, survivor}
    assert deleted.terminate(container.pod["terminationGracePeriodSeconds"]) == 143
    until(lambda: spare in training_pods(), lambda: survivor.log + spare.log, LONG_DEADLINE_S)
    assert "from step 0" not in spare.log
    (tmp_path / "train/finish").touch()
    assert [survivor.exit_code(), spare.exit_code()] == [0, 0]


@pytest.mark.release
def test_a_pod_of_one_world_that_starts_after_the_end_succeeds_without_training(
    tmp_path, start_one_world_pod
):
    pods = [start_one_world_pod(name) for name in "ab"]
    until(lambda: all("trains from step" in pod.log for pod in pods), lambda: pods[0].log, LONG_DEADLINE_S)
    (tmp_path / "train/finish").touch()
    assert [pod.exit_code() for pod in pods] == [0, 0]
    late = start_one_world_pod("late")
    assert late.exit_code() == 0 and "Resuming" not in late.log, late.log
