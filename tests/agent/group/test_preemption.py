"""Real launchers of one world hand over when single nodes are preempted, and stop when all are."""

from __future__ import annotations

import itertools
import os
import random
import re
import signal
import time
from contextlib import suppress

import pytest

from tests.harness.job import TORCHRUN
from tests.harness.ports import reserve_ports
from tests.harness.seeds import SEED
from tests.harness.waiting import LONG_DEADLINE_S
from tests.system.test_webhook import server  # noqa: F401

pytest.importorskip("torch")
pytestmark = pytest.mark.slow

NODES = 3
ORDERS = ("launcher", "launcher worker", "worker launcher", "together")
# Snapshots are so rare that only a save at the preemption avoids repeated steps.
SCRIPT = """
import contextlib, os, sys, time, torch, torch.distributed as dist
from pathlib import Path
from procguard import Checkpointer

dist.init_process_group("gloo")
rank, is_reference = dist.get_rank(), len(sys.argv) > 1
torch.manual_seed(0)
model = torch.nn.Linear(8, 1, bias=False)
torch.manual_seed(rank)
saving = contextlib.nullcontext() if is_reference else Checkpointer(None, model, snapshot_every=10**6)
with saving as checkpointer:
    for step in range(int(sys.argv[1])) if is_reference else range(checkpointer.step, 10**9):
        is_last = torch.tensor(float(not is_reference and Path("finish").exists()))
        time.sleep(0 if is_reference else float(Path("step_s").read_text()))
        (gradient,) = torch.autograd.grad((model(torch.randn(8)) - 1).square(), model.weight)
        dist.all_reduce(gradient)
        dist.all_reduce(is_last)
        with torch.no_grad():
            model.weight -= 1e-4 * gradient
        if not is_reference:
            with open(f"steps-{rank}", "a") as file:
                print(step, os.getppid(), os.getpid(), file=file)
            checkpointer.end_step()
        if is_last:
            break
if rank == 0:
    Path("reference" if is_reference else "weights").write_text(str(model.weight.tolist()))
dist.destroy_process_group()
"""


class World:
    def __init__(self, job, receiver):
        self.job = job
        self.posts = receiver.events
        job.deadline_s = LONG_DEADLINE_S
        job.write("step_s", "0.02")
        self.options = [f"--nnodes={NODES}", "--local-addr=127.0.0.1", "--checkpoint-dir=run"]
        self.options += [f"--rdzv-conf=lighthouse_port={reserve_ports()}"]
        self.options += [f"--webhook-url=http://127.0.0.1:{receiver.server_port}/"]
        self.nodes = [self.start_node() for _ in range(NODES)]
        self.await_steps()

    def start_node(self):
        return self.job.launch(SCRIPT, *self.options)

    def steps(self, rank=0):
        return [tuple(map(int, line.split())) for line in self.job.lines(f"steps-{rank}")]

    def workers(self):
        """Return the worker of each launcher, as of the last step."""
        return {launcher: pid for rank in range(NODES) for _, launcher, pid in self.steps(rank)[-1:]}

    def await_steps(self):
        def is_training():
            assert [node.poll() for node in self.nodes] == [None] * NODES, self.job.logs()
            return self.workers().keys() == {node.pid for node in self.nodes}

        self.job.until(is_training)
        count = len(self.steps())
        self.job.until(lambda: len(self.steps()) > count + 1)

    def choose(self, *, hosts_lighthouse):
        def is_host(node):
            return any("procguard.lighthouse.cli" in process.cmdline() for process in node.family())

        return next(node for node in self.nodes if is_host(node) == hosts_lighthouse)

    def send_signals(self, nodes, order):
        workers = self.workers()
        for target in order.replace("together", "launcher worker").split():
            for node in nodes:
                with suppress(ProcessLookupError):
                    os.kill(node.pid if target == "launcher" else workers[node.pid], signal.SIGTERM)
            time.sleep(0 if order == "together" else 0.1)

    def preempt(self, order, *, hosts_lighthouse, has_spare, step_s=0.02, delay_s=0.0):
        """Replace a node, and return how long its exit has taken."""
        if has_spare:
            spare = self.start_node()
            spare.expect("spare")
        node = self.choose(hosts_lighthouse=hosts_lighthouse)
        self.job.write("step_s", str(step_s))
        time.sleep(delay_s)
        began_at = time.monotonic()
        self.send_signals([node], order)
        assert node.wait() == 143
        exit_s = time.monotonic() - began_at
        assert "This node left the job" in node.output, self.job.logs()
        self.job.write("step_s", "0.02")
        self.replace(node, spare if has_spare else self.start_node())
        return exit_s

    def replace(self, node, successor):
        self.nodes.remove(node)
        self.nodes.append(successor)
        self.await_steps()

    def finish(self):
        """Compare the result with torchrun's, and return the steps that rank 0 has trained."""
        self.job.write("finish")
        assert self.job.wait(self.nodes) == [0] * NODES, self.job.logs()
        steps = [step for step, _, _ in self.steps()]
        options = "--standalone", f"--nproc-per-node={NODES}", "--local-addr=127.0.0.1"
        self.job.launch(SCRIPT, *options, arguments=[steps[-1] + 1], launcher=TORCHRUN).finish()
        assert (self.job.directory / "weights").read_text() == (self.job.directory / "reference").read_text()
        return steps

    def events(self):
        keys = [post["key"] for post in self.posts]
        assert len(keys) == len(set(keys)), self.posts
        return [post["event"] for post in self.posts if post["event"] != "job_stalled"]


@pytest.fixture
def world(job, server):  # noqa: F811
    return World(job, server)


def test_the_job_continues_without_a_preempted_node_and_repeats_no_step(world):
    world.preempt("worker launcher", hosts_lighthouse=False, has_spare=True)
    world.preempt("launcher", hosts_lighthouse=True, has_spare=False)
    steps = world.finish()
    assert steps == list(range(len(steps)))
    assert world.events() == ["node_left", "node_left", "job_finished"]


@pytest.mark.release
@pytest.mark.parametrize("step_s", [0.02, 2.0])
def test_each_order_of_signals_on_each_kind_of_node_repeats_no_step(world, step_s):
    generator = random.Random(SEED)
    cases = list(itertools.product(ORDERS, (False, True), (False, True)))
    for order, hosts_lighthouse, has_spare in cases:
        delay_s = generator.uniform(0, 2 * step_s)
        exit_s = world.preempt(
            order, hosts_lighthouse=hosts_lighthouse, has_spare=has_spare, step_s=step_s, delay_s=delay_s
        )
        print(f"{step_s=} {order=} {hosts_lighthouse=} {has_spare=} {exit_s=:.1f}")
    steps = world.finish()
    assert steps == list(range(len(steps)))
    assert world.events() == [*["node_left"] * len(cases), "job_finished"]


@pytest.mark.release
@pytest.mark.parametrize(("order", "count"), [*((order, NODES) for order in ORDERS), ("worker", 1)])
def test_signals_on_all_nodes_or_to_one_rank_stop_the_job_at_its_last_step(world, order, count):
    world.send_signals(world.nodes[:count], order)
    assert world.job.wait(world.nodes) == [143] * NODES, world.job.logs()
    for node in world.nodes:
        assert re.search(f"Stopped at step {len(world.steps())} ", node.output), world.job.logs()
    assert world.events() == ["job_stopped"]


@pytest.mark.release
def test_a_node_that_dies_during_its_handover_is_replaced(world):
    node = world.choose(hosts_lighthouse=False)
    world.job.write("step_s", "1000")  # as under NCCL, the peers do not notice the loss themselves
    time.sleep(1)
    node.terminate()
    node.expect("to exit")
    node.lose()
    world.job.write("step_s", "0.02")
    world.job.deadline_s = 120  # less than the time that a drain allows for a step
    world.replace(node, world.start_node())
    world.finish()
