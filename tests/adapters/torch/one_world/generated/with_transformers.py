"""A Transformers training, with any of the ``TrainingArguments`` and stock callbacks."""

from __future__ import annotations

import copy
import inspect
from collections import Counter
from collections.abc import Sized
from contextlib import ExitStack
from pathlib import Path

import transformers
from accelerate.state import AcceleratorState, GradientState
from transformers import EarlyStoppingCallback, Trainer, TrainerCallback, TrainingArguments, trainer_callback

from tests.adapters.torch.one_world.generated import sources
from tests.adapters.torch.one_world.generated.comparison import Network, checksum
from tests.harness.auto_prepare import auto_prepared

ARGUMENTS = {
    "per_device_train_batch_size": [1, 3],
    "num_train_epochs": [1, 1.5, 3],
    "max_steps": [4, 7, 10],
    "learning_rate": [0.1],
    "lr_scheduler_type": [
        "cosine",
        "constant_with_warmup",
        "polynomial",
        "inverse_sqrt",
        "reduce_lr_on_plateau",
    ],
    "warmup_steps": [3],
    "optim": ["adamw_torch", "sgd", "adafactor", "adagrad", "rmsprop"],
    "weight_decay": [0.1],
    "adam_beta1": [0.5],
    "adam_beta2": [0.9],
    "adam_epsilon": [1e-3],
    "gradient_accumulation_steps": [2, 3],
    "max_grad_norm": [0.0, 0.05],
    "label_smoothing_factor": [0.1],
    "bf16": [True],
    "neftune_noise_alpha": [5.0],
    "auto_find_batch_size": [True],
    "logging_strategy": ["no", "epoch"],
    "logging_steps": [1, 0.3],
    "logging_first_step": [True],
    "logging_nan_inf_filter": [False],
    "include_num_input_tokens_seen": [True],
    "disable_tqdm": [False],
    "eval_strategy": ["steps", "epoch"],
    "eval_steps": [1, 2],
    "eval_delay": [2],
    "per_device_eval_batch_size": [3],
    "prediction_loss_only": [True],
    "eval_on_start": [True],
    "save_only_model": [True],
    "save_strategy": ["steps", "epoch", "best"],
    "save_steps": [8],
    "save_total_limit": [1, 2],
    "load_best_model_at_end": [True],
    "greater_is_better": [True],
    "ignore_data_skip": [True],
    "restore_callback_states_from_checkpoint": [True],
    "full_determinism": [True],
    "seed": [1],
    "data_seed": [2],
    "accelerator_config": [
        {"use_seedable_sampler": False},
        {"dispatch_batches": True},
        {"dispatch_batches": False},
    ],
    "dataloader_drop_last": [True],
    "remove_unused_columns": [False],
    "train_sampling_strategy": ["sequential", "group_by_length"],
}
LEFT_OUT = {
    "each example sets it": "output_dir use_cpu report_to metric_for_best_model lr_scheduler_kwargs",
    "follows from the example's workers": """dataloader_num_workers dataloader_persistent_workers
        dataloader_prefetch_factor""",
    "needs several ranks": """average_tokens_across_devices log_on_each_node save_on_each_node local_rank
        eval_use_gather_object parallelism_config ddp_find_unused_parameters ddp_bucket_cap_mb ddp_backend
        ddp_broadcast_buffers ddp_static_graph ddp_timeout fsdp fsdp_config deepspeed""",
    "needs a GPU or another package": """fp16 tf32 use_liger_kernel liger_kernel_config dataloader_pin_memory
        torch_empty_cache_steps optim_args optim_target_modules""",
    "takes seconds per example": """torch_compile torch_compile_backend torch_compile_mode
        dataloader_multiprocessing_context""",
    "needs a pretrained architecture, and keeps no state between steps": """activation_checkpointing use_cache
        activation_checkpointing_kwargs gradient_checkpointing gradient_checkpointing_kwargs""",
    "needs the network": """push_to_hub hub_token hub_private_repo hub_model_id hub_strategy hub_always_push
        hub_revision project run_name trackio_space_id trackio_bucket_id trackio_static_space_id""",
    "only checks or logs": "log_level log_level_replica debug skip_memory_metrics",
    "only names a column": "label_names length_column_name",
    "only affects how one evaluation collects its predictions": """eval_do_concat_batches batch_eval_metrics
        eval_accumulation_steps include_for_metrics""",
    "has no effect on train()": """bf16_full_eval fp16_full_eval do_train do_eval do_predict
        resume_from_checkpoint""",
    "a plain run is no reference, because it depends on timing or on a signal": """dataloader_in_order
        enable_jit_checkpoint""",
    "the Trainer adds it": "CallbackHandler DefaultFlowCallback ProgressCallback PrinterCallback",
}


def known_names():
    stock = [
        kind for kind in TrainerCallback.__subclasses__() if kind.__module__ == trainer_callback.__name__
    ]
    return {*inspect.signature(TrainingArguments).parameters, *(kind.__name__ for kind in stock)}


CHOICES = {name: choices for name, choices in ARGUMENTS.items() if name in known_names()}
CHOICES["EarlyStoppingCallback"] = [(1, 9.0), (2, 9.0)]


def arguments_of(example, has_length):
    arguments = {"per_device_train_batch_size": 2, "num_train_epochs": 2, "learning_rate": 0.01}
    arguments |= {"save_strategy": "no", "logging_steps": 3, "eval_steps": 4, "save_steps": 4}
    arguments |= {"use_cpu": True, "report_to": [], "disable_tqdm": True, "metric_for_best_model": "loss"}
    arguments |= {f"dataloader_{name}": value for name, value in example.get("workers", {}).items()}
    arguments["per_device_eval_batch_size"] = 4
    if not has_length:
        arguments["max_steps"] = 12
    arguments |= {name: copy.copy(example[name]) for name in ARGUMENTS if name in example}
    if example.get("lr_scheduler_type") == "reduce_lr_on_plateau":
        arguments["lr_scheduler_kwargs"] = {"patience": 0, "threshold": 0.9}
    if {"lr_scheduler_kwargs", "load_best_model_at_end", "EarlyStoppingCallback"} & {*arguments, *example}:
        arguments.setdefault("eval_strategy", "steps")
    if "load_best_model_at_end" in example and arguments["save_strategy"] != "best":
        arguments["save_strategy"] = arguments["eval_strategy"]
    return arguments


def untimed(entry):
    return {key: repr(value) for key, value in entry.items() if "time" not in key and "second" not in key}


def trainer_of(example, directory, record):
    """The classes reach the attempt through closures, since ProcGuard would restore an attribute."""
    form = example.get("form", "plain")
    source = None if form in ("plain", "stream") else sources.source_of(example)
    batches_by_step = Counter()

    class Observed(Trainer):
        def get_train_dataloader(self):
            return super().get_train_dataloader() if source is None else source

        def training_step(self, model, inputs, *args, **kwargs):
            step = self.state.global_step
            batches_by_step[step] += 1  # the batches of one step may be equal
            record("batch", step, (batches_by_step[step], checksum(inputs["x"])))
            return super().training_step(model, inputs, *args, **kwargs)

    class Observer(TrainerCallback):
        def on_evaluate(self, args, state, control, metrics, **_):
            record("evaluate", state.global_step, metrics["eval_loss"])

        def on_save(self, args, state, control, **_):
            record("save", state.global_step)

    dataset = sources.Samples(example.get("samples", 10), example.get("is_noisy", True))
    dataset = sources.Stream(dataset) if form == "stream" else dataset
    has_length = isinstance(dataset if source is None else source, Sized)
    arguments = TrainingArguments(str(directory / "output"), **arguments_of(example, has_length))
    callbacks = [Observer()]
    if "EarlyStoppingCallback" in example:
        callbacks.append(EarlyStoppingCallback(*example["EarlyStoppingCallback"]))
    model = Network()
    model.config = transformers.PretrainedConfig()
    return Observed(
        model, arguments, train_dataset=dataset, eval_dataset=sources.Samples(4), callbacks=callbacks
    )


def train(example, attempt):
    with ExitStack() as stack:
        stack.callback(AcceleratorState._reset_state, reset_partial_state=True)
        stack.callback(GradientState._reset_state)
        if attempt.options:
            stack.enter_context(auto_prepared(attempt.directory / "run", **attempt.options))
        trainer = trainer_of(example, attempt.directory, attempt.record)
        trainer.train()
    return {
        "weights": checksum(*trainer.model.parameters()),
        "steps and epochs": (trainer.state.global_step, trainer.state.epoch),
        "logs": list(map(untimed, trainer.state.log_history)),
        "best model": Path(trainer.state.best_model_checkpoint or "").name,
        "files": sorted(path.name for path in attempt.directory.glob("output/checkpoint-*")),
    }
