"""Lightning, Transformers and Accelerate training programs, which a fork server runs once per rank."""

from __future__ import annotations

import json
import os
import signal
import time
from pathlib import Path

import lightning
import torch
import torch.distributed as dist
import transformers
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, IterableDataset

from procguard.adapters.accelerate import Accelerator
from procguard.adapters.lightning import ProcGuardStrategy
from procguard.adapters.transformers import ProcGuardTrainer
from tests.adapters import framework_reference, framework_scripts
from tests.adapters.torch import programs
from tests.adapters.torch.programs import await_file, replica, weights, whole
from tests.adapters.torch.reference import MAX_NORM, SAMPLES, Net, loss_of, optimizer_of
from tests.harness.forkserver import serve

# A replica's two ranks load 4 samples at a time, so a global batch of 12 is split unequally between two
# replicas.
BATCH, GLOBAL_BATCH = 2, 12
MANAGER = {"check_state_every": 2}


class Numbers(IterableDataset):
    """A stateful iterable dataset of the integers below ``SAMPLES``."""

    position = 0

    def __iter__(self):
        while self.position < SAMPLES:
            self.position += 1
            yield self.position - 1

    def state_dict(self):
        return {"position": self.position}

    def load_state_dict(self, state):
        self.position = state["position"]


class Scenario:
    """The behavior of one process in a test that kills and restarts the replica that writes checkpoints.

    ``role`` is one of:

    - "victim": writes the checkpoints, and is killed in a backward pass.
    - "survivor": keeps training after the kill.
    - "restarted": replaces the victim.
    - "resumed": trains alone from a checkpoint.
    """

    def __init__(self, role, data):
        self.role, self.samples, self.shared, self.norms, self.mains = role, [], 0, {}, {}
        self.attempt, self.is_done, self.manager = None, False, None
        self.seed = 1 if role in ("restarted", "resumed") else 0
        self.dataset = Numbers() if "stream" in data else range(SAMPLES)
        self.parts = 1 if "fixed" in data else 2
        self.options = {"global_batch_size": GLOBAL_BATCH} if "fixed" in data else {}
        if role == "restarted":
            await_file("trained alone")
            # The restarted replica can catch up only while the survivor trains.
            Path("restarted joined").touch()
        os.environ.update(LOCAL_RANK=os.environ["RANK"], LOCAL_WORLD_SIZE=os.environ["WORLD_SIZE"])

    def joined(self, manager):
        self.manager = manager
        Path(f"{self.role} joined").touch()
        await_file("victim joined")
        await_file("survivor joined")

    def forward(self, indices, loss):
        manager = self.manager
        if manager.is_rehearsing():
            return loss
        if self.attempt != manager.steps_begun():
            self.attempt, self.samples = manager.steps_begun(), []
        self.samples += indices.tolist()
        Path(f"samples-{manager.current_step()}-{replica()}-{dist.get_rank()}").write_text(str(self.samples))
        if self.role == "victim" and self.shared == 2 and dist.get_rank() == dist.get_world_size() - 1:
            Path("killed").touch()
            loss.register_hook(lambda _: os.kill(os.getpid(), signal.SIGKILL))
        return loss

    def committed(self, norm, is_main):
        step, members = self.manager.current_step() - 1, self.manager.members()
        self.norms[step], self.mains[step] = float(whole(norm)), is_main
        if dist.get_rank() == 0:
            Path(f"members-{step}-{replica()}").write_text(json.dumps([each.replica_id for each in members]))
        if self.role == "survivor" and len(members) == 1:
            self.shared = 0
            if Path("killed").exists():
                Path("trained alone").touch()
                await_file("restarted joined")
            time.sleep(0.2)  # paces the job, which bounds the rounding error that accumulates
        elif self.role != "survivor" or Path("trained alone").exists():
            self.shared += len(members) == 2 or self.role == "resumed"
        self.is_done = self.shared == 3

    def result(self, model):
        diverged = len(self.manager.divergences())
        return {"weights": weights(model), "norms": self.norms, "mains": self.mains, "diverged": diverged}


def shard(net, **options):
    for module in (*net.blocks, net):
        fully_shard(module, **options)


def with_lightning(role, mode, data):
    scenario = Scenario(role, data)

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net, self.validated = Net(scenario.seed), []

        def configure_model(self):
            if mode == "fsdp":
                shard(self.net, mesh=self.device_mesh["data_parallel"])

        def configure_optimizers(self):
            sgd, scheduler = optimizer_of(self)
            return [sgd], [{"scheduler": scheduler, "interval": "step"}]

        def on_train_start(self):
            scenario.joined(self.trainer.strategy.manager)

        def training_step(self, batch, batch_idx):
            return scenario.forward(batch, loss_of(self.net, batch))

        def validation_step(self, batch, batch_idx):
            self.validated = batch.tolist()
            self.log("mean", batch.float().mean() + 0 * loss_of(self.net, batch), sync_dist=True)

        def configure_gradient_clipping(self, *args, **kwargs):
            norm = torch.nn.utils.clip_grad_norm_(self.parameters(), MAX_NORM)
            scenario.committed(norm, self.trainer.is_global_zero)
            self.trainer.should_stop = scenario.is_done

    module = Module()
    trainer = lightning.Trainer(
        strategy=ProcGuardStrategy(**scenario.options, **MANAGER),
        accelerator="cpu",
        devices=dist.get_world_size(),
        max_epochs=-1,
        accumulate_grad_batches=scenario.parts,
        callbacks=[
            lightning.pytorch.callbacks.ModelCheckpoint(
                "saved", "{step}", every_n_train_steps=1, save_top_k=-1
            )
        ],
        **dict.fromkeys(("logger", "enable_progress_bar", "enable_model_summary"), False),
    )
    saved = (
        max(Path().glob("saved/*.ckpt"), key=lambda path: int(path.stem[5:])) if role == "resumed" else None
    )
    trainer.fit(module, DataLoader(scenario.dataset, BATCH), DataLoader(range(4), 4), ckpt_path=saved)
    assert module.validated == [*range(dist.get_rank(), 4, dist.get_world_size())]
    assert trainer.callback_metrics["mean"] == 1.5
    assert trainer.global_step == scenario.manager.current_step()
    module.state_dict()  # state_dict() reshards the parameters that validation left unsharded
    return scenario.result(module)


def with_transformers(role, mode, data):
    scenario = Scenario(role, data)
    arguments = transformers.TrainingArguments(
        "saved",
        max_steps=1000,
        per_device_train_batch_size=BATCH,
        gradient_accumulation_steps=scenario.parts,
        train_sampling_strategy="sequential",
        max_grad_norm=MAX_NORM,
        logging_steps=1,
        save_steps=1,
        save_only_model=mode == "fsdp",  # Transformers cannot save the optimizer of a model that it sharded
        **{"use_cpu": True, "report_to": [], "disable_tqdm": True, "remove_unused_columns": False},
    )
    model = framework_reference.language_model(scenario.seed)
    if mode == "fsdp":
        from transformers.distributed import DistributedConfig

        model.save_pretrained(f"initial-{role}")
        dist.barrier()
        sharding = DistributedConfig(fsdp_size=dist.get_world_size())
        model = type(model).from_pretrained(f"initial-{role}", distributed_config=sharding)

    class Trainer(ProcGuardTrainer):
        def compute_loss(self, model, inputs, **kwargs):
            return scenario.forward(inputs["input_ids"][:, 0], super().compute_loss(model, inputs, **kwargs))

    class Callback(transformers.TrainerCallback):
        def on_train_begin(self, *args, **kwargs):
            scenario.joined(trainer.manager)

        def on_log(self, args, state, control, logs, **kwargs):
            if "grad_norm" in logs:
                scenario.committed(logs["grad_norm"], state.is_world_process_zero)
                control.should_training_stop = scenario.is_done

    trainer = Trainer(
        model,
        arguments,
        framework_reference.sentences,
        scenario.dataset,
        optimizers=optimizer_of(model),
        callbacks=[Callback()],
        manager=MANAGER,
        **scenario.options,
    )
    trainer.train(role == "resumed")
    assert trainer.state.global_step == scenario.manager.current_step()
    history = trainer.state.log_history
    return scenario.result(model) | {"losses": [each["loss"] for each in history if "loss" in each]}


def with_accelerate(role, mode, data):
    scenario = Scenario(role, data)
    accelerator = Accelerator(
        cpu=True, gradient_accumulation_steps=scenario.parts, manager=MANAGER, **scenario.options
    )
    model = Net(scenario.seed)
    if mode == "fsdp":
        shard(model)
    optimizer, _ = optimizer_of(model)
    # Accelerate advances a scheduler once for each rank.
    scheduler = torch.optim.lr_scheduler.ExponentialLR(optimizer, 0.97 ** (1 / accelerator.num_processes))
    model, optimizer, loader, scheduler = accelerator.prepare(
        model, optimizer, DataLoader(scenario.dataset, BATCH), scheduler
    )
    if role == "resumed":
        accelerator.load_state(max(Path("saved").glob("[0-9]*"), key=lambda path: int(path.name)))
    scenario.joined(accelerator.manager)
    while not scenario.is_done:
        for batch in loader:
            with accelerator.accumulate(model):
                accelerator.backward(scenario.forward(batch, loss_of(model, batch)))
                if accelerator.sync_gradients:
                    norm = accelerator.clip_grad_norm_(model.parameters(), MAX_NORM)
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
            if accelerator.sync_gradients:
                accelerator.save_state(f"saved/{accelerator.manager.current_step()}")
                scenario.committed(norm, accelerator.is_main_process)
            if scenario.is_done:
                break
    result = scenario.result(model)
    accelerator.state.destroy_process_group = lambda: None  # the caller still needs the process group
    accelerator.end_training()
    return result


if __name__ == "__main__":
    recipes = [each for name, each in vars(framework_scripts).items() if name.endswith("_recipe")]
    for program in (with_lightning, with_transformers, with_accelerate, *recipes):
        setattr(programs, program.__name__, program)
    serve(programs.main)
