"""The table's scripts for ``prepare()``: every loop with the usual body, and every body in two loops."""

from __future__ import annotations

from functools import partial

import torch

from procguard.adapters.torch import prepare
from tests.adapters.table import task
from tests.adapters.table.cells import Promise
from tests.adapters.table.loops import LOOPS, script
from tests.adapters.table.runs import run_forked
from tests.harness.forkserver import serve


class Usual:
    decay = "step"

    def __init__(self, run):
        optimizer = run.optimizer()
        self.scheduler = task.decay(optimizer)
        self.prepare(run, optimizer)

    def prepare(self, run, optimizer, *scheduler, parts=1, **options):
        self.manager, self.model, self.optimizer, self.loader = prepare(
            run.model, optimizer, task.data(run.batch_size // parts), *scheduler, **options, **run.options
        )
        run.find_manager = lambda: self.manager

    def train(self, batch, epoch):
        self.optimizer.zero_grad()
        self.model(batch, epoch).backward()
        return self.update()

    def update(self):
        committed = self.optimizer.step()
        if self.scheduler and self.decay == "step":
            self.scheduler.step()
        return committed

    def end_epoch(self):
        if self.scheduler and self.decay == "epoch":
            self.scheduler.step()

    def register(self, values):
        self.manager.register_state_dict_fn("values", values.update, values.copy)

    def finish(self):
        self.manager.shutdown()


class ZeroGradLast(Usual):
    def train(self, batch, epoch):
        self.model(batch, epoch).backward()
        committed = self.update()
        self.optimizer.zero_grad()
        return committed


class MethodBeforeZeroGrad(Usual):
    def train(self, batch, epoch):
        loss = self.model.evaluate(batch, epoch)
        self.optimizer.zero_grad()
        loss.backward()
        return self.update()


class Accumulation(Usual):
    def __init__(self, run):
        optimizer, self.batches = run.optimizer(), 0
        self.scheduler = task.decay(optimizer)
        self.prepare(run, optimizer, parts=2, batches_per_step=2)

    def train(self, batch, epoch):
        (self.model(batch, epoch) / 2).backward()
        self.batches += 1
        if self.batches % 2 == 0:
            self.update()
            self.optimizer.zero_grad()


class GlobalBatch(Usual):
    def __init__(self, run):
        optimizer = run.optimizer()
        self.scheduler = task.decay(optimizer)
        self.prepare(run, optimizer, global_batch_size=task.STEP_SIZE)

    def train(self, batch, epoch):
        self.optimizer.zero_grad()
        count = self.loader.sampler.batches_in_step
        for number in range(count):
            (self.model(self.loader.take() if number else batch, epoch) / count).backward()
        return self.update()


class GlobalBatchEpochScheduler(GlobalBatch):
    decay = "epoch"


class Scaler(Usual):
    def __init__(self, run):
        self.scaler = torch.amp.GradScaler("cpu", 4.0, growth_interval=2)
        super().__init__(run)

    def train(self, batch, epoch):
        self.optimizer.zero_grad()
        self.scaler.scale(self.model(batch, epoch)).backward()
        self.scaler.step(self.optimizer)
        self.scaler.update()
        self.scheduler.step()


class EpochScheduler(Usual):
    decay = "epoch"


class LateEpochScheduler(EpochScheduler):
    def __init__(self, run):
        self.prepare(run, run.optimizer())
        self.scheduler = task.decay(self.optimizer)


class PassedScheduler(Usual):
    scheduler = None

    def __init__(self, run):
        optimizer = run.optimizer()
        self.prepare(run, optimizer, task.decay(optimizer), scheduler_interval=self.decay)


class PassedEpochScheduler(PassedScheduler):
    decay = "epoch"


class ManualDecay(Usual):
    decay, scheduler = "epoch", None

    def __init__(self, run):
        self.prepare(run, run.optimizer())

    def end_epoch(self):
        self.optimizer.param_groups[0]["lr"] *= 0.9


class SchedulerAfterZeroGrad(Usual):
    def prepare(self, run, optimizer):
        self.manager, self.model, self.optimizer, _ = prepare(run.model, optimizer, None, **run.options)
        run.find_manager = lambda: self.manager

    def train(self, batch, epoch):
        self.model(batch, epoch).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()
        self.scheduler.step()


BODIES = (
    *(ZeroGradLast, MethodBeforeZeroGrad, Accumulation, Scaler),
    *(EpochScheduler, LateEpochScheduler, PassedScheduler, PassedEpochScheduler),
)
LOOP_SCRIPTS = [script("prepare", name, Usual) for name in LOOPS]
BODY_SCRIPTS = [script("prepare", name, body) for body in BODIES for name in ("epochs", "range_from_zero")]
JOIN_SCRIPTS = [
    *(
        script("prepare", name, GlobalBatch)
        for name, each in LOOPS.items()
        if each.promise is not Promise.AMBIGUOUS
    ),
    *(script("prepare", name, GlobalBatchEpochScheduler) for name in ("epochs", "range_from_zero")),
]
RESUME_SCRIPTS = [
    script("prepare", "epochs", ManualDecay),
    script("prepare", "range_from_zero", ManualDecay),
    script("prepare", "two_loops_over_epochs", ManualDecay),
    script("prepare", "epochs_with_a_peek_at_the_end", EpochScheduler),
    script("prepare", "range_with_zip", Usual),
    script("prepare", "while_with_own_data", SchedulerAfterZeroGrad),
]

if __name__ == "__main__":
    task.sgd(task.Model().parameters())  # imports torch._dynamo, which would take each child seconds
    serve(partial(run_forked, LOOP_SCRIPTS + BODY_SCRIPTS))
