"""The manual's ``prepare()`` loop with a fixed global batch, checkpoints and stop signals."""

from __future__ import annotations

import math
import sys
import time
from typing import Any

import torch
import torch.distributed as dist

from procguard.adapters.torch import prepare
from stress.nemesis import problem
from stress.nemesis.plan import Feature
from stress.nemesis.worker import Worker

CHECKPOINT_EVERY = 10
BALLAST_BYTES = 64 * 2**20


class Samples:
    """A dataset that also yields each sample's index."""

    def __init__(self, worker: Worker, features: Any, targets: Any) -> None:
        self._worker, self._features, self._targets = worker, features, targets

    def __len__(self) -> int:
        return len(self._features)

    def __getitem__(self, index: int) -> tuple[int, Any, Any]:
        self._worker.inject_ordered_fault("data")
        return index, self._features[index], self._targets[index]


class Trainer:
    """One rank. A variant can override ``options()``, ``resume()`` and ``save()``."""

    def __init__(self, worker: Worker) -> None:
        self.worker, self.features = worker, worker.plan.features
        inputs, targets, self.module = problem.build()
        if worker.plan.layout.fsdp:
            self._shard()
        adamw, scheduler = problem.optimize(self.module)
        ballast_bytes = BALLAST_BYTES if Feature.BALLAST in self.features else 1
        self.ballast = torch.zeros(ballast_bytes, dtype=torch.uint8)
        loader = torch.utils.data.DataLoader(
            Samples(worker, inputs, targets),
            problem.BATCH,
            num_workers=int(Feature.LOADER_WORKER in self.features),
        )
        self.manager, self.model, self.optimizer, self.loader = prepare(
            self.module, adamw, loader, scheduler, global_batch_size=problem.GLOBAL_BATCH, **self.options()
        )
        self.parts = {"model": self.module, "adamw": adamw, "scheduler": scheduler, "manager": self.manager}
        self.checkpoint = worker.directory.path / "checkpoint.pt"

    def options(self) -> dict[str, Any]:
        """Return additional arguments for ``prepare()``."""
        signals = {"stop_signals": ["SIGTERM"]} if Feature.STOP_SIGNALS in self.features else {}
        hangs = {"progress_timeout": "auto"} if Feature.AUTO_TIMEOUT in self.features else {}
        return {
            "seed_micro_batches": True,
            "state_dict": self._serve,
            "load_state_dict": self._load,
            **signals,
            **hangs,
        }

    def resume(self) -> None:
        """Load the checkpoint, if there is one."""
        if self.checkpoint.exists():
            for name, state in torch.load(self.checkpoint).items():
                self.parts[name].load_state_dict(state)

    def save(self) -> None:
        """Write the checkpoint, if this rank is the writer."""
        is_writer = self.manager.participating_rank() == 0 and self.worker.rank == 0
        if Feature.CHECKPOINTS in self.features and is_writer:
            partial = self.checkpoint.with_suffix(f".{self.worker.replica}")
            torch.save({name: part.state_dict() for name, part in self.parts.items()}, partial)
            partial.replace(self.checkpoint)
            self.worker.log("checkpoint", self.manager.current_step())

    def run(self) -> int:
        """Train, and return the exit code."""
        worker, manager = self.worker, self.manager
        self.resume()
        worker.log("ready", manager.current_step())
        while manager.current_step() < worker.last_step() and not manager.should_stop():
            if self._step() and manager.current_step() % CHECKPOINT_EVERY == 0:
                self.save()
        self.save()
        manager.shutdown()
        if manager.current_step() < worker.last_step():
            return 143
        worker.log("final", manager.current_step(), weights=worker.weights(self.module))
        if dist.is_initialized():
            dist.destroy_process_group()
        return 0

    def _step(self) -> bool:
        worker, manager, began, corrupted = self.worker, self.manager, time.monotonic(), []
        self.optimizer.zero_grad()
        batches = self.loader.micro_batches()
        time.sleep(worker.plan.settings.pace_s)
        action = worker.inject_ordered_fault("compute", manager.current_step())
        if action == "stop_job":
            manager.request_stop("job")
        if action == "nan_weight":
            with torch.no_grad():
                self.module[0].bias.fill_(math.nan)
        if action == "report":
            manager.report_error(torch.OutOfMemoryError("injected fault"))
        else:
            factor = {"nan": math.nan, "wrong": problem.WRONG_FACTOR}.get(action or "", 1.0)
            for rows, inputs, targets in batches:
                (torch.nn.functional.mse_loss(self.model(inputs), targets) * factor / len(batches)).backward()
                if action == "wrong" and batches.weight:
                    corrupted.append(int(rows[0]))
            self.model.clip_grad_norm_(problem.MAX_NORM)
        worker.inject_ordered_fault("vote", manager.current_step())
        if not self.optimizer.step():
            return False
        if not self.ballast[0]:
            self.ballast.fill_(1)  # a heal would not send a ballast that the restarted replica has too
        details = {"members": manager.num_participants(), "weights": worker.weights(self.module)}
        worker.log("commit", manager.current_step(), began=began, corrupted=corrupted, **details)
        return True

    def _shard(self) -> None:
        from torch.distributed.fsdp import fully_shard  # slow to import

        dist.init_process_group("gloo")
        mesh = dist.device_mesh.init_device_mesh("cpu", (dist.get_world_size(),))
        for part in (self.module[0], self.module):
            fully_shard(part, mesh=mesh)

    def _serve(self) -> dict[str, Any]:
        self.worker.inject_ordered_fault("serve")
        return {"ballast": self.ballast}

    def _load(self, state: dict[str, Any]) -> None:
        self.worker.inject_ordered_fault("load")
        self.ballast.copy_(state["ballast"])


if __name__ == "__main__":
    sys.exit(Trainer(Worker(sys.argv[1])).run())
