"""Two replicas train a small CNN. Replica 0 fails or leaves at step 3, and the other continues.

See the README in this directory for instructions. The five parts that make the training loop fault tolerant
are numbered. The dataset is scikit-learn's 1,797 handwritten digits.
"""

from __future__ import annotations

import hashlib
import json
import logging
import os
import signal
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from typing import Any, BinaryIO

import click
import torch
from sklearn.datasets import load_digits
from torch import nn
from torch.utils.data import DataLoader, TensorDataset

from procguard.adapters.torch import (
    DistributedDataParallel,
    DistributedSampler,
    Manager,
    Optimizer,
    ProcessGroupGloo,
)
from procguard.cli import lighthouse_status as status
from procguard.env import TrainerSettings
from procguard.errors import ProcGuardError
from procguard.wire.messages import Notice
from procguard.wire.snapshot_messages import MemberState

BATCH = 32
LEARNING_RATE = 0.05
MOMENTUM = 0.9
TEST_SHARE = 5
"""Every fifth image is held out for testing."""
ENDING_GROUP = 0
"""The replica group that fails or leaves."""
GATHER_TIMEOUT_S = 60.0
"""Time to wait for the other replicas before training starts without them."""
ASK_EVERY_S = 0.1

Batch = tuple[torch.Tensor, torch.Tensor]


def train(manager: Manager, model: nn.Module, optimizer: Optimizer, steps: int, replica: Replica) -> None:
    for images, labels in replica.batches():
        optimizer.zero_grad()  # 3: requests a quorum in the background
        loss = nn.functional.cross_entropy(model(images), labels)
        replica.compute()
        if replica.ends(manager):
            return
        began, step = time.monotonic(), manager.current_step()
        loss.backward()  # 4: averages the gradients; aborts if a peer fails
        waited_s = time.monotonic() - began
        optimizer.step()  # 5: updates the weights only if the step is committed
        replica.report(manager, step, loss.item(), waited_s)
        if manager.current_step() >= steps:
            return


def cnn() -> nn.Sequential:
    """8 x 8 pixels -> 10 digits."""
    return nn.Sequential(
        nn.Conv2d(1, 16, kernel_size=3, padding=1),
        nn.ReLU(),
        nn.MaxPool2d(2),
        nn.Conv2d(16, 32, kernel_size=3, padding=1),
        nn.ReLU(),
        nn.Flatten(),
        nn.Linear(32 * 4 * 4, 10),
    )


class Replica:
    """The data shard, fault injection, and logging of one replica group.

    Args:
        how: The fault: leave, kill, stop, wedge (hang), or none.
        at_step: Step at which to inject the fault. It is delayed until all groups participate.
        step_time_s: Sleep per step, to simulate a larger model.
        journal: File that receives events as JSON lines. ``at`` is monotonic time in seconds.
    """

    def __init__(self, how: str, at_step: int, step_time_s: float, journal: BinaryIO | None) -> None:
        found = TrainerSettings.read()
        self.group = found.replica_group_id or 0
        self._groups = found.num_replica_groups or 2
        self._job_id = found.job_id or "default"
        self._how = how if self.group == ENDING_GROUP else "none"
        self._at_step = at_step
        self._step_time_s = step_time_s
        self._journal = journal
        pixels, digits = load_digits(return_X_y=True)
        images = torch.tensor(pixels, dtype=torch.float32).reshape(-1, 1, 8, 8) / 16
        labels = torch.tensor(digits)
        is_test = torch.arange(len(labels)) % TEST_SHARE == 0
        self._train = TensorDataset(images[~is_test], labels[~is_test])
        self._test = images[is_test], labels[is_test]

    def batches(self) -> Iterator[Batch]:
        """Yield batches from this replica's shard indefinitely."""
        sampler = DistributedSampler(self._train, self.group, self._groups)
        loader = DataLoader(self._train, BATCH, sampler=sampler, drop_last=True)
        epoch = 0
        while True:
            sampler.set_epoch(epoch)
            yield from loader
            epoch += 1

    def gather(self) -> None:
        """Wait until all groups have registered, so that all participate in the first step."""
        lighthouse = status.find(None)
        until = time.monotonic() + GATHER_TIMEOUT_S
        while time.monotonic() < until:
            members = [
                m for job in status.ask(lighthouse, self._job_id, GATHER_TIMEOUT_S).jobs for m in job.members
            ]
            if sum(member.state is MemberState.ALIVE for member in members) >= self._groups:
                return
            time.sleep(ASK_EVERY_S)

    def compute(self) -> None:
        time.sleep(self._step_time_s)

    def ends(self, manager: Manager) -> bool:
        """Inject the fault mid-step if it is due. Return True to leave the training loop."""
        how, step = self._how, manager.current_step()
        if how == "none" or step < self._at_step or manager.num_participants() < self._groups:
            return False
        self._how = "none"
        self.say(f"step {step}: {how}")
        self.write("ending", step=step, how=how)
        if how == "kill":
            os.kill(os.getpid(), signal.SIGKILL)
        elif how == "stop":
            os.kill(os.getpid(), signal.SIGSTOP)  # after a SIGCONT it heals and continues
        elif how == "wedge":
            threading.Event().wait()  # hangs while heartbeats continue
        return how == "leave"

    def report(self, manager: Manager, before: int, loss: float, waited_s: float) -> None:
        """Log the outcome of a step."""
        step, count = manager.current_step(), manager.num_participants()
        verdict = f"loss {loss:.3f}" if step > before else "not committed, trying again"
        self.say(
            f"step {step}: {verdict}, {count} replicas, backward and all-reduce {waited_s * 1000:.0f} ms"
        )
        self.write("step", step=step, committed=step > before, loss=loss, replicas=count)

    def told(self, notice: Notice) -> None:
        """Record that a peer failed or left. Runs on the failure notification thread."""
        self.write("told", replica_id=notice.replica_id, cause=str(notice.cause), left=notice.left)

    def conclude(self, manager: Manager, model: nn.Module) -> None:
        """Evaluate the model on the test set."""
        images, labels = self._test
        with torch.no_grad():
            accuracy = (model(images).argmax(dim=1) == labels).float().mean().item()
        weights = b"".join(weight.numpy().tobytes() for weight in model.state_dict().values())
        digest = hashlib.sha256(weights).hexdigest()[:16]
        self.say(f"done at step {manager.current_step()}: accuracy {accuracy:.3f}, weights {digest}")
        self.write("end", step=manager.current_step(), accuracy=accuracy, weights=digest)

    def say(self, text: str) -> None:
        click.echo(f"[replica {self.group}] {text}")

    def write(self, event: str, **facts: Any) -> None:
        if self._journal:
            self._journal.write(
                json.dumps({"at": time.monotonic(), "event": event, **facts}).encode() + b"\n"
            )
            self._journal.flush()  # the entry must survive SIGKILL


@click.command()
@click.option(
    "--how",
    type=click.Choice(["leave", "kill", "stop", "wedge", "none"]),
    default="leave",
    show_default=True,
    help="Fault in replica group 0: graceful exit, SIGKILL, SIGSTOP, hang (wedge), or none.",
)
@click.option(
    "--at-step", type=click.IntRange(min=1), default=3, show_default=True, help="Step of the fault."
)
@click.option("--steps", type=click.IntRange(min=1), default=60, show_default=True, help="Training steps.")
@click.option(
    "--step-time-ms", type=click.IntRange(min=0), default=250, show_default=True, help="Sleep per step."
)
@click.option("--timeout", default=10.0, show_default=True, help="Collective timeout in seconds.")
@click.option(
    "--progress-timeout",
    default=2.0,
    show_default=True,
    help="Seconds without progress after which a replica is considered hung.",
)
@click.option("--journal", type=click.File("ab"), help="Write events to this file as JSON lines.")
def main(
    *,
    how: str,
    at_step: int,
    steps: int,
    step_time_ms: int,
    timeout: float,
    progress_timeout: float,
    journal: BinaryIO | None,
) -> None:
    """Train a CNN together with the other replica groups; group 0 fails or leaves during training."""
    logging.basicConfig(level=logging.INFO, format="%(asctime)s %(levelname)s %(message)s")
    torch.set_num_threads(1)  # the images are tiny, and the replicas share this machine
    model = cnn()
    sgd = torch.optim.SGD(model.parameters(), LEARNING_RATE, MOMENTUM)

    def load(state: dict[str, Any]) -> None:
        model.load_state_dict(state["model"])
        sgd.load_state_dict(state["sgd"])

    try:
        replica = Replica(how, at_step, step_time_ms / 1000, journal)
        manager = Manager(  # 1: join the job, with callbacks that load and return the state
            pg=ProcessGroupGloo(),
            load_state_dict=load,
            state_dict=lambda: {"model": model.state_dict(), "sgd": sgd.state_dict()},
            min_replica_size=1,
            timeout=timedelta(seconds=timeout),
            progress_timeout=timedelta(seconds=progress_timeout),
        )
        manager.on_failure(replica.told)
        parallel, optimizer = DistributedDataParallel(manager, model), Optimizer(manager, sgd)  # 2: wrap both
        replica.gather()
        train(manager, parallel, optimizer, steps, replica)
        replica.conclude(manager, model)
        manager.shutdown()  # leave the job gracefully
    except ProcGuardError as error:
        raise click.ClickException(str(error)) from None


if __name__ == "__main__":
    main()
