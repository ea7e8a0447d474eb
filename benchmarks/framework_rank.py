"""One of two ranks that train with Lightning or Transformers, using the framework's DDP or ProcGuard.

For each line ``{"steps": N}`` on stdin, it trains N steps and prints their times, its CPU time and its memory
use. A step is timed from the end of the previous one. The framework uses its default settings, without
progress bars, logs and checkpoints.
"""

from __future__ import annotations

import json
import logging
import math
import os
import sys
import time
import warnings
from typing import Any

import click

from benchmarks.ddp_rank import BATCH, WIDTH, configure_allocator, memory_mib, pin_to_core

os.environ["OMP_NUM_THREADS"] = "1"  # two ranks share the machine
MIB = 1 << 20
SAMPLES = 4096
STEPS_MAX = 1_000_000


class Turns:
    """Times the steps, and pauses training until a line on stdin requests more."""

    def __init__(self) -> None:
        self._left = 0
        self._times_ms: list[float] = []
        self._began = self._cpu_s = 0.0

    def end_step(self) -> None:
        if self._left:
            self._times_ms.append((time.perf_counter() - self._began) * 1000)
            self._left -= 1
            if not self._left:
                cpu_ms = (time.process_time() - self._cpu_s) * 1000 / len(self._times_ms)
                measured = {"times_ms": self._times_ms, "cpu_ms": cpu_ms, "rss_mib": memory_mib("VmRSS")}
                click.echo(json.dumps(measured))
                self._times_ms = []
        if not self._left:
            line = sys.stdin.readline()
            if not line:
                os._exit(0)
            self._left, self._cpu_s = json.loads(line)["steps"], time.process_time()
        self._began = time.perf_counter()


def layers(mib: float) -> Any:
    """Return a model with ``mib`` MiB of gradients, in 4 MiB layers or one smaller layer."""
    import torch

    width = min(WIDTH, math.isqrt(int(mib * MIB / 4)))
    count = max(1, round(mib * MIB / (4 * width * width)))
    return torch.nn.Sequential(*[torch.nn.Linear(width, width, bias=False) for _ in range(count)])


def with_lightning(kind: str, mib: float, turns: Turns) -> None:
    import lightning
    import torch

    class Module(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers(mib)

        def training_step(self, batch: Any, batch_idx: int) -> Any:
            return self.layers(batch).square().mean()

        def on_train_batch_end(self, *measured: Any) -> None:
            turns.end_step()

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), lr=1e-3)

    if kind == "procguard":
        from procguard.adapters.lightning import ProcGuardStrategy

        strategy: dict[str, Any] = {"strategy": ProcGuardStrategy(min_replica_size=2)}
    else:
        from lightning.pytorch.strategies import DDPStrategy

        strategy = {"strategy": DDPStrategy(gradient_as_bucket_view=True), "devices": 2}
    module = Module()
    samples = torch.randn(SAMPLES, module.layers[0].in_features)
    trainer = lightning.Trainer(
        accelerator="cpu",
        max_steps=STEPS_MAX,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
        enable_model_summary=False,
        **strategy,
    )
    trainer.fit(module, torch.utils.data.DataLoader(samples, BATCH, shuffle=True))


def with_transformers(kind: str, mib: float, turns: Turns) -> None:
    import torch
    from transformers import Trainer, TrainerCallback, TrainingArguments

    from procguard.adapters.transformers import ProcGuardTrainer

    class Module(torch.nn.Module):
        def __init__(self) -> None:
            super().__init__()
            self.layers = layers(mib)

        def forward(self, batch: Any) -> Any:
            return {"loss": self.layers(batch).square().mean()}

    class StepTimer(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **kwargs: Any) -> None:
            if kind == "ddp" and not trainer.model_wrapped.gradient_as_bucket_view:
                raise RuntimeError("the Trainer ignored gradient_as_bucket_view=True")
            turns.end_step()

    arguments = TrainingArguments(
        max_steps=STEPS_MAX,
        per_device_train_batch_size=BATCH,
        optim="sgd",
        use_cpu=True,
        save_strategy="no",
        logging_strategy="no",
        report_to=[],
        disable_tqdm=True,
        **({} if kind == "procguard" else {"ddp_backend": "gloo", "ddp_find_unused_parameters": False}),
    )
    module = Module()
    samples = [{"batch": sample} for sample in torch.randn(SAMPLES, module.layers[0].in_features)]
    given: dict[str, Any] = {"train_dataset": samples, "callbacks": [StepTimer()]}
    if kind == "procguard":
        ProcGuardTrainer(module, arguments, min_replica_size=2, **given).train()
    else:
        trainer = Trainer(module, arguments, **given)
        trainer.accelerator.ddp_handler.gradient_as_bucket_view = True
        trainer.train()


FRAMEWORKS = {"lightning": with_lightning, "transformers": with_transformers}


@click.command()
@click.argument("framework", type=click.Choice(list(FRAMEWORKS)))
@click.argument("kind", type=click.Choice(["ddp", "procguard"]))
@click.argument("address")
@click.argument("mib", type=float)
@click.argument("rank")
def main(framework: str, kind: str, address: str, mib: float, rank: str) -> None:
    """Train the number of steps that each line on stdin requests."""
    pin_to_core(int(rank))
    if kind == "procguard":
        os.environ |= {"PROCGUARD_LIGHTHOUSE": address, "REPLICA_GROUP_ID": rank}
    else:  # the environment that torchrun would set
        host, _, port = address.rpartition(":")
        os.environ |= {"MASTER_ADDR": host, "MASTER_PORT": port, "WORLD_SIZE": "2", "LOCAL_WORLD_SIZE": "2"}
        os.environ |= {
            "RANK": rank,
            "LOCAL_RANK": rank,
            "GROUP_RANK": "0",
            "TORCHELASTIC_RUN_ID": "benchmark",
        }
    warnings.simplefilter("ignore")
    logging.disable(logging.WARNING)
    import torch

    configure_allocator()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    FRAMEWORKS[framework](kind, mib, Turns())


if __name__ == "__main__":
    main()
