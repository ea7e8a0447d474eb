"""The built-in node checks in real jobs."""

from __future__ import annotations

import subprocess
import sys
from contextlib import closing

import pytest

from stress.nemesis import network
from tests.harness.job import Job
from tests.harness.ports import master_port
from tests.harness.process import REPOSITORY
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.release
LAUNCHER = """
import os, socket
socket.gethostname = lambda: os.environ["NODE"]
from procguard.agent.checks import pairs
from procguard.agent.command_line.cli import main
pairs.JOIN_TIMEOUT_S = pairs.STARTUP_TIMEOUT_S = 300
main()
"""
SCRIPT = """
import os, pathlib, sys, time
node = os.environ["NODE"]
pathlib.Path(f"{node}.started").touch()
while not os.path.exists("finish"):
    if os.path.exists(f"{node}.crash"):
        os.remove(f"{node}.crash")
        sys.exit("CUDA error: an illegal memory access was encountered")
    time.sleep(0.1)
"""


class Nodes(Job):
    deadline_s = LONG_DEADLINE_S

    def __init__(self, directory):
        super().__init__(directory, PYTHONPATH=REPOSITORY)
        self.launchers, self._script = {}, self.write("train.py", SCRIPT)

    def start(self, name, *options, machine=None, prefix=()):
        launcher = *prefix, sys.executable, "-c", LAUNCHER, "--node-check-timeout=300"
        variables = {"NODE": name, "NVML_STUB": machine or name}
        self.launchers[name] = self.launch(self._script, *options, launcher=launcher, name=name, **variables)

    def log(self, name):
        return self.launchers[name].output

    def await_workers(self, *names):
        for name in names:
            self.until((self.directory / f"{name}.started").exists, f"the workers of {name} start")

    def exit_codes(self, *names):
        return self.wait([self.launchers[name] for name in names])


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path) as nodes:
        yield nodes


def shared_options(mode):
    port = (
        f"--master-port={master_port()}"
        if "replicas" in mode
        else f"--rdzv-conf=lighthouse_port={master_port()}"
    )
    return mode, port, "--nnodes=2", "--checkpoint-dir=shared", "--local-addr=127.0.0.1"


def test_a_cuda_error_restarts_the_workers_and_the_checks_can_be_turned_off(
    nodes, nvml, without_torch, tmp_path
):
    (tmp_path / "a.crash").touch()
    nodes.start("a", "--max-restarts=1")
    nodes.until(lambda: "Starting restart 1" in nodes.log("a"))
    assert "Skipped the matmul check" in nodes.log("a")
    (tmp_path / "finish").touch()
    nvml({"0.action": 2}, tmp_path / "b")
    nodes.start("b")
    nodes.start("c", "--builtin-checks=off", machine="b")
    assert nodes.exit_codes("a", "b", "c") == [0, 94, 0]
    assert not (tmp_path / "b.started").exists()


@pytest.mark.parametrize("mode", ["--replicas=2", "--max-restarts=1"])
def test_a_spare_replaces_a_faulty_node_and_the_job_remembers_the_machine(
    mode, nodes, nvml, without_torch, tmp_path
):
    options = shared_options(mode)
    for serial, name in enumerate(["a", "b", "spare"]):
        nvml({"serial": serial, "count": 1}, tmp_path / name)
    nodes.start("a", *options)
    nodes.until(lambda: any(tmp_path.glob("shared/.procguard-lease/[0-9]*")))
    nodes.start("b", *options)
    nodes.await_workers("a", "b")
    nvml({"0.ecc": 1}, tmp_path / "b")
    (tmp_path / "b.crash").touch()
    assert nodes.exit_codes("b") == [94]
    nodes.start("new-container", *options, machine="b")
    assert nodes.exit_codes("new-container") == [94]
    assert "rose from 0 to 1" in nodes.log("new-container")
    nodes.start("spare", *options)
    nodes.await_workers("spare")
    (tmp_path / "finish").touch()
    assert nodes.exit_codes("a", "spare") == [0, 0]


def test_a_check_that_all_nodes_fail_retires_none(nodes, nvml, tmp_path):
    options = shared_options("--max-restarts=0")
    (tmp_path / "finish").touch()
    for serial, name in enumerate("ab"):
        nvml({"serial": serial, "0.action": 1}, tmp_path / name)
        nodes.start(name, *options)
    assert nodes.exit_codes("a", "b") == [0, 0]
    assert "most nodes fail the same check" in nodes.log("a")


BREAKS_ITS_GPU = """
import os, pathlib, torch
from procguard.adapters.torch import Checkpointer
model = torch.nn.Linear(2, 1)
with Checkpointer("saved", model, torch.optim.SGD(model.parameters()), snapshot_every=1) as checkpointer:
    print("first step:", checkpointer.step)
    while os.environ["NODE"] == "a":
        checkpointer.end_step()
        if checkpointer.status().snapshot_step:
            pathlib.Path("a/0.handle_error").write_text("15")
            os._exit(1)
"""


def test_a_node_that_loses_its_gpu_hands_over_its_snapshot(nodes, nvml, tmp_path):
    pytest.importorskip("torch")
    (tmp_path / "train.py").write_text(BREAKS_ITS_GPU)
    nvml({}, tmp_path / "a")
    for name, code in ("a", 94), ("b", 0):
        nodes.start(name, "--max-restarts=3")
        assert nodes.exit_codes(name) == [code]
    assert int(nodes.log("b").partition("first step:")[2].split()[0]) > 0


LOSES_ITS_PEERS = """
import os, time
class DistNetworkError(RuntimeError): ...
time.sleep(2)
if os.environ["WORLD_SIZE"] == "3":
    raise DistNetworkError("Connection reset by peer")
"""
REDUCES = """
import datetime, os, torch, torch.distributed as dist
os.environ["GLOO_SOCKET_IFNAME"] = "eth0"
dist.init_process_group("gloo")
dist.all_reduce(torch.ones(1 << 16), group=dist.new_group(timeout=datetime.timedelta(seconds=10)))
dist.destroy_process_group()
"""


@pytest.mark.parametrize(
    "script",
    [pytest.param(LOSES_ITS_PEERS, id="raised"), pytest.param(REDUCES, id="gloo")],
)
def test_all_reduces_isolate_the_node_whose_link_drops_large_packets(script, nodes, tmp_path):
    pytest.importorskip("torch")
    try:
        switch = network.Network(3)
    except network.NetworkError as error:
        pytest.skip(f"needs root and iproute2: {error}")
    with closing(switch):
        # All nodes send jumbo frames, and one port of the switch drops them. Control messages still pass.
        for node, mtu in enumerate([30000, 30000, 20000]):
            own = "ip link set eth0 mtu 30000 gso_max_segs 1"
            subprocess.run([*switch.prefix(node), *own.split()], check=True)
            subprocess.run([*switch.prefix(None), *f"ip link set v{node} mtu {mtu}".split()], check=True)
        (tmp_path / "train.py").write_text(script)
        options = (
            "--nnodes=2:3",
            "--max-restarts=4",
            "--rdzv-backend=c10d",
            "--rdzv-conf=last_call_timeout=300",
        )
        for node, name in enumerate("abc"):
            nodes.start(
                name, *options, f"--rdzv-endpoint={network.address(0)}:29400", prefix=switch.prefix(node)
            )
        assert nodes.exit_codes("c", "b", "a") == [94, 0, 0]
    assert f"the all-reduce check failed on {network.address(2)}" in nodes.log("c")
