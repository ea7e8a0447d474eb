"""A Lightning script that does not import ProcGuard, for ``--one-world``."""

from __future__ import annotations

import sys
from typing import Any

import lightning
from torch.utils.data import DataLoader

from stress.nemesis import problem
from stress.nemesis.one_world import training
from stress.nemesis.worker import Worker


def main(worker: Worker) -> None:
    """Train to the last step."""
    model, dataset = training.build(worker)

    class Module(lightning.LightningModule):  # type: ignore[misc]  # the base is untyped
        def __init__(self) -> None:
            super().__init__()
            self.model = model

        def training_step(self, batch: dict[str, Any]) -> Any:
            return self.model(**batch)["loss"]

        def on_train_batch_end(self, *_: Any) -> None:
            self.trainer.should_stop = training.commit(worker, self.global_step, model)

        def configure_optimizers(self) -> Any:
            optimizer, scheduler = problem.optimize(self)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    layout = worker.plan.layout
    nodes = layout.nodes if worker.plan.features else 1  # the reference runs on one node
    trainer = lightning.Trainer(
        accelerator="cpu",
        num_nodes=nodes,
        devices=layout.ranks // nodes,
        strategy="ddp",
        precision="64-true",
        max_steps=training.STEPS_MAX,
        logger=False,
        enable_checkpointing=False,
        enable_progress_bar=False,
    )
    trainer.fit(Module(), DataLoader(dataset, problem.BATCH, shuffle=True, num_workers=1))
    worker.log("final", trainer.global_step, weights=worker.weights(model))
    trainer.strategy.barrier()


if __name__ == "__main__":
    main(Worker(sys.argv[1]))
