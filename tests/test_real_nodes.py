"""Jobs on hosts with their own network and host name, compared with one plain PyTorch process."""

from __future__ import annotations

import json
import sys
from contextlib import ExitStack, closing

import pytest

from nemesis.hosts import Hosts, Names
from nemesis.network import NetworkError, address

torch = pytest.importorskip("torch")
pytestmark = pytest.mark.slow

TIMEOUT_S = 240
STEPS = 6
SCRIPT = f"""
import json, os, time, torch
from pathlib import Path
from nemesis import problem
from procguard.adapters.torch import prepare

features, targets, module = problem.build()
optimizer, scheduler = problem.optimize(module)
loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(features, targets), problem.BATCH)
manager, model, optimizer, loader = prepare(
    module, optimizer, loader, scheduler, global_batch_size=problem.GLOBAL_BATCH, seed_micro_batches=True,
    checkpoint_dir="checkpoints", min_replica_size=int(os.environ.get("NUM_REPLICA_GROUPS", 1)),
)
for step in manager.steps({STEPS}):
    if step == 3 and os.environ["RANK"] == "1" and os.path.exists("crash"):
        os.remove("crash")
        os._exit(1)
    optimizer.zero_grad()
    batches = loader.micro_batches()
    for inputs, labels in batches:
        (torch.nn.functional.mse_loss(model(inputs), labels) / len(batches)).backward()
    model.clip_grad_norm_(problem.MAX_NORM)
    optimizer.step()
manager.shutdown()
weights = torch.cat([each.detach().flatten() for each in module.parameters()]).tolist()
Path(f"final-{{os.uname().nodename}}-{{os.getpid()}}.json").write_text(json.dumps(weights))
"""
STATIC = ("--nnodes=2", "--master-addr=node-0", "--node-rank={host}")


@pytest.fixture
def start_hosts(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    with ExitStack() as stack:

        def start(count, names):
            try:
                return stack.enter_context(closing(Hosts(count, tmp_path, names)))
            except NetworkError as error:
                pytest.skip(f"needs root and iproute2: {error}")

        yield start


def check_training(hosts, directory, command, ranks=2):
    from nemesis.reference import Reference

    nodes = [
        hosts.start(host, [*(word.format(host=host) for word in command), "train.py"]) for host in (0, 1)
    ]
    codes = [node.wait(TIMEOUT_S) for node in nodes]
    assert codes == [0, 0], "\n".join(path.read_text() for path in directory.glob("*.log"))
    dtype, threads = torch.get_default_dtype(), torch.get_num_threads()
    try:
        expected = Reference().weights(STEPS)
    finally:
        torch.set_default_dtype(dtype)
        torch.set_num_threads(threads)
    finals = [json.loads(path.read_text()) for path in directory.glob("final-*.json")]
    assert finals == [pytest.approx(expected, abs=1e-8)] * ranks


@pytest.mark.parametrize(
    ("options", "ranks"),
    [
        (("--replicas=2", "--nproc-per-node=2"), 4),
        pytest.param(("--replicas=1",), 2, marks=pytest.mark.chaos),
    ],
    ids=["two ranks per replica", "a replica that spans nodes"],
)
def test_replicas_train_if_each_host_name_is_loopback_on_its_own_host(start_hosts, tmp_path, options, ranks):
    check_training(start_hosts(2, Names.DEBIAN), tmp_path, ["procguard-run", *options, *STATIC], ranks)


@pytest.mark.parametrize(
    ("names", "options"),
    [
        (Names.DEBIAN, STATIC),
        pytest.param(
            Names.DEBIAN,
            ("--nnodes=2", "--rdzv-backend=c10d", "--rdzv-endpoint=node-0", "--rdzv-id=x"),
            marks=pytest.mark.chaos,
        ),
        pytest.param(
            Names.NONE,
            ("--nnodes=2", "--rdzv-backend=procguard", f"--rdzv-endpoint={address(2)}", "--rdzv-id=x"),
            marks=pytest.mark.chaos,
        ),
    ],
    ids=["static", "c10d", "procguard"],
)
def test_one_replica_on_two_nodes_trains_through_a_restart(start_hosts, tmp_path, names, options):
    hosts = start_hosts(3, names)
    if "--rdzv-backend=procguard" in options:
        hosts.start(2, ["procguard-lighthouse", "--bind=0.0.0.0", "--insecure", "--http-port=0"])
    (tmp_path / "crash").touch()
    check_training(hosts, tmp_path, ["procguard-run", "--max-restarts=1", *options])
    assert not (tmp_path / "crash").exists()


def test_prepare_keeps_gloo_off_loopback_under_torchrun(start_hosts, tmp_path):
    torchrun = [sys.executable, "-m", "torch.distributed.run"]
    check_training(start_hosts(2, Names.DEBIAN), tmp_path, [*torchrun, *STATIC])
