"""An ordinary Transformers script. Its arguments switch on features."""

from __future__ import annotations

import copy
import os
from pathlib import Path

import torch
import transformers
from accelerate import DistributedType, PartialState
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments
from transformers.trainer_utils import get_last_checkpoint

from tests.adapters.torch.one_world import common

torch.multiprocessing.set_start_method("fork", force=True)  # any other method would run this script again

features = common.begin()
options = {"num_train_epochs": int(os.environ.get("EPOCHS", "3")), "use_cpu": True}
if "workers" in features:
    options |= {"dataloader_num_workers": 2, "dataloader_persistent_workers": "persistent" in features}
if "stream" in features:
    options |= {"max_steps": 15}
if "best" in features:
    options |= {"save_strategy": "steps", "save_steps": 4, "load_best_model_at_end": True}
if stage := next((int(each[-1]) for each in features if each.startswith("zero")), None):
    common.use_deepspeed_on_cpu()
    automatic = ("train_micro_batch_size_per_gpu", "gradient_accumulation_steps", "gradient_clipping")
    options |= {"deepspeed": common.zero_config(stage) | dict.fromkeys(automatic, "auto"), "use_cpu": False}
    PartialState._prepare_backend = lambda *_: ("gloo", DistributedType.MULTI_CPU)  # use_cpu drops DeepSpeed
if "epochs" in features:
    options |= {"eval_strategy": "epoch", "logging_strategy": "epoch", "gradient_accumulation_steps": 3}
if accumulation := os.environ.get("ACCUMULATION"):
    options |= {"gradient_accumulation_steps": int(accumulation)}
if fsdp := next((int(each[-1]) for each in features if each.startswith("fsdp")), None):
    config = {"version": fsdp, "transformer_layer_cls_to_wrap": ["Linear"], "sync_module_states": "false"}
    config["use_orig_params"] = str("flat" not in features).lower()
    options |= {"fsdp": "full_shard auto_wrap", "fsdp_config": config}
# FSDP and the checkpoints of Transformers 4 reject the device "cpu:0", which Accelerate gives each rank.
PartialState.set_device = lambda state: setattr(state, "device", torch.device("cpu"))


class MovingAverage(TrainerCallback):
    def __init__(self, model):
        self.average, self.updates, self.epochs = copy.deepcopy(model.last), 0, []

    def on_epoch_begin(self, args, state, control, optimizer, **_):
        self.epochs.append(state.global_step)
        if "edits" in features:
            trainer.model.first.weight.data.mul_(0.9)

    def on_step_begin(self, args, state, control, **_):
        common.inject(state.global_step + 1)

    def on_step_end(self, args, state, control, model, **_):
        self.updates += 1
        if not (stage or fsdp):
            self.average.weight.data.lerp_(model.last.weight.data, 1 / self.updates)
        if "edits" in features:  # a batch that was loaded ahead, or by a worker, does not see this
            trainer.train_dataset.noise += 0.01
        if control.should_save and transformers.__version__.startswith("4.51."):
            # That release lacks a barrier, so a rank may look for the best checkpoint before it exists.
            Path(f"output/checkpoint-{state.global_step}").mkdir(parents=True, exist_ok=True)
        if "unrestorable" in features:
            self.file = open(os.devnull)  # noqa: SIM115


arguments = TrainingArguments(
    "output",
    per_device_train_batch_size=2,
    learning_rate=0.01,
    optim="adamw_torch",
    eval_steps=4,
    eval_on_start=True,
    logging_steps=5,
    ddp_find_unused_parameters=False,
    dataloader_drop_last="stream" in features,
    report_to=[],
    disable_tqdm=True,
    **{"save_strategy": "no", "eval_strategy": "steps", "gradient_accumulation_steps": 2} | options,
)
model = common.Network()
average = MovingAverage(model)
if fsdp:  # Accelerate ignores the FSDP options on CPUs
    PartialState().distributed_type = DistributedType.MULTI_GPU
trainer = Trainer(
    model,
    arguments,
    train_dataset=common.Stream() if "stream" in features else common.Augmented(log="loaded"),
    eval_dataset=common.Augmented(24),
    callbacks=[average, *[EarlyStoppingCallback(2, 10.0)] * ("best" in features)],
)
last = get_last_checkpoint("output") if "native" in features and Path("output").exists() else None
output = trainer.train(resume_from_checkpoint=last)
if "twice" in features:
    output = Trainer(model, arguments, train_dataset=common.Augmented(24), eval_dataset=trainer.eval_dataset)
    output = output.train()
if fsdp == 2:
    model.reshard()  # an evaluation leaves the root gathered, until anything calls state_dict()
common.write_result(
    model,
    trainer=type(trainer) is Trainer,
    sharded=common.sharding_of(trainer.model_wrapped),
    version=transformers.__version__,
    steps=output.global_step,
    loss=output.training_loss,
    logged=[each.get("loss", each.get("eval_loss")) for each in trainer.state.log_history],
    average=[common.digest(average.average.parameters()), average.updates, average.epochs],
    best=trainer.state.best_model_checkpoint,
)
if torch.distributed.is_initialized():
    torch.distributed.barrier()
