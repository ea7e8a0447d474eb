"""Real launchers replace a bad node, a drained node and a lost first node, and survive preemption."""

from __future__ import annotations

import signal
import sys
from pathlib import Path

import pytest

from procguard.lighthouse.lease import read_lease
from procguard.system.signals import PREEMPTION_SIGNALS
from stress.nemesis.hosts import host_name
from stress.nemesis.network import address
from tests.harness.job import TORCHRUN
from tests.harness.ports import reserve_ports
from tests.harness.process import send_to_all
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.slow

WORKER = """
import os, time
node = os.environ["NODE"]
with open("starts", "a") as file:
    print(node, os.environ["RANK"], os.environ["MASTER_ADDR"], file=file)
while not os.path.exists(f"bad-{node}"):
    if os.path.exists("finish"):
        raise SystemExit
    time.sleep(0.05)
os._exit(1)
"""
TRAIN = """
import os, signal, time, torch, torch.distributed as dist
from contextlib import nullcontext
from pathlib import Path
from procguard.adapters.torch import Checkpointer

dist.init_process_group("gloo")
torch.manual_seed(0)
rank, node, model = dist.get_rank(), os.environ["NODE"], torch.nn.Linear(6, 6)
if is_sharded := os.environ.get("WRAPPER") == "fsdp2":
    from torch.distributed.fsdp import fully_shard
    fully_shard(model)
else:
    model = torch.nn.parallel.DistributedDataParallel(model)
optimizer = torch.optim.Adam(model.parameters(), 0.01)
torch.manual_seed(rank)
with nullcontext() if node == "plain" else Checkpointer(None, model, optimizer) as checkpointer:
    for step in range(checkpointer.step if checkpointer else 0, 10**6):
        if os.path.exists(f"bad-{node}"):
            os.kill(os.getpid(), signal.SIGKILL)
        if os.path.exists("last") and step >= int(Path("last").read_text()):
            break
        optimizer.zero_grad()
        (model(torch.randn(4, 6)) - 1).square().mean().backward()
        optimizer.step()
        if checkpointer:
            with open(f"steps-{rank}", "a") as file:
                print(step, node, file=file)
            checkpointer.end_step()
            time.sleep(0.2)
weights = [(each.full_tensor() if is_sharded else each).tolist() for each in model.parameters()]
Path(f"final-{node}").write_text(str(weights))
dist.barrier()
dist.destroy_process_group()
"""


@pytest.fixture(autouse=True)
def long_deadline(job):
    job.deadline_s = LONG_DEADLINE_S


def drain(job, name, **keywords):
    command = Path(sys.executable).with_name("procguard"), "drain", name, "--checkpoint-dir=run"
    return job.spawn(*command, "--timeout=60", **keywords)


def use_hosts(job, count):
    job.use_hosts(count)
    del job.variables["TMPDIR"]  # each host has its own


def await_starts(job, count):
    job.until(lambda: len(job.lines("starts")) >= count, f"{count} workers have started")


@pytest.mark.subset("crashes")
@pytest.mark.parametrize("fault", ["crashes", "drain"])
def test_a_spare_takes_the_ranks_of_the_node_that_hosts_the_lighthouse(job, fault):
    conf = f"--rdzv-conf=lighthouse_port={reserve_ports()}"

    def start(number):
        options = "--nnodes=2", "--max-restarts=9", "--checkpoint-dir=run", f"--local-addr=127.0.0.{number}"
        return job.launch(WORKER, *options, "--stalled-restarts=0", conf, NODE=number)

    (first := start(1)).expect("too few nodes")
    second = start(2)
    await_starts(job, 2)
    if fault == "drain":
        for name, problem in ("127.0.0.1", "has no spare"), ("unknown", "none of the job's ranks"):
            assert (refused := drain(job, name)).wait() and problem in refused.output
    (spare := start(3)).expect("is a spare")
    if fault == "drain":
        assert "continues without" in drain(job, "127.0.0.1").finish()
    else:
        job.write("bad-1")
    job.until(lambda: "3 0 127.0.0.3" in job.lines("starts"), "the spare runs rank 0")
    job.write("finish")
    assert job.wait([first, second, spare]) == [0, 0, 0], job.logs()
    reason = "because it was drained" if fault == "drain" else "because 2 failures began on it"
    assert reason in first.output and reason in second.output and "was lost" not in second.output


@pytest.mark.release
@pytest.mark.parametrize("wrapper", ["ddp", "fsdp2"])
def test_a_job_with_a_drain_and_a_bad_host_ends_with_the_weights_of_torchrun(job, wrapper):
    use_hosts(job, 5)
    job.variables["WRAPPER"] = wrapper

    def start(host):
        return job.launch(TRAIN, "--nnodes=3", "--checkpoint-dir=run", host=host, NODE=host)

    def await_steps(rank, node=""):
        def rows():
            return [line.split() for line in job.lines(f"steps-{rank}")]

        job.until(lambda: sum(node in ("", row[1]) for row in rows()) >= 10, f"rank {rank} trains")
        return [int(row[0]) for row in rows()], int(rows()[-1][1])

    nodes = [start(host) for host in range(3)]
    _, drained = await_steps(1)
    nodes.append(start(3))
    nodes[3].expect("is a spare")
    drain(job, host_name(drained), host=4).finish()
    steps, _ = await_steps(1, "3")
    assert steps == list(range(len(steps)))
    job.hosts.terminate(drained)
    nodes[drained].wait()

    nodes[drained] = start(4)
    nodes[drained].expect("is a spare")
    job.write(f"bad-{await_steps(0)[1]}")
    job.write("last", str(max(await_steps(0, "4")[0]) + 10))
    assert job.wait(nodes) == [0] * 4, job.logs()
    report = (job.directory / "run/report.html").read_text()
    assert "because it was drained" in report and "because 2 failures began on it" in report
    job.launch(TRAIN, "--standalone", "--nproc-per-node=3", launcher=TORCHRUN, NODE="plain").finish()
    assert (job.directory / "final-4").read_text() == (job.directory / "final-plain").read_text()


@pytest.mark.release
@pytest.mark.parametrize(
    "options",
    [
        "--master-addr={address} --node-rank={rank}",
        "--rdzv-endpoint={address}:29400 --node-rank={rank}",
        "--rdzv-endpoint={address}:29400 --rdzv-backend=c10d --rdzv-id=1",
    ],
)
def test_the_first_node_is_replaced_at_a_new_address(job, options):
    use_hosts(job, 3)

    def start(host, rank):
        own = options.format(address=address(0), rank=rank).split()
        return job.launch(WORKER, "--nnodes=2", "--checkpoint-dir=run", *own, host=host, NODE=host)

    first, second = start(0, 0), start(1, 1)
    await_starts(job, 2)
    known = read_lease(job.directory / "run").number
    job.until(lambda: read_lease(job.directory / "run").number > known + 2, "node 1 has seen the lease")
    first.lose()
    replacement = start(2, 0)
    await_starts(job, 4)
    starts = [line.split() for line in job.lines("starts")[2:]]
    (master,) = [int(node) for node, rank, _ in starts if rank == "0"]
    assert {row[2] for row in starts} == {address(master)}
    job.write("finish")
    assert job.wait([second, replacement]) == [0, 0], job.logs()


@pytest.mark.subset("SIGUSR2")
@pytest.mark.parametrize("number", [*PREEMPTION_SIGNALS, signal.SIGQUIT], ids=lambda each: each.name)
def test_a_signal_to_every_process_leaves_a_checkpoint(job, number):
    pytest.importorskip("torch")
    launcher = job.launch(TRAIN, "--checkpoint-dir=run", NODE=0)
    job.until(lambda: len(job.lines("steps-0")) >= 5, "the worker trains")
    send_to_all(launcher.family(), number)
    assert launcher.wait() == 128 + (number if number is signal.SIGQUIT else signal.SIGTERM), job.logs()
    assert list(job.directory.glob("run/step-*.dcp")), job.logs()
