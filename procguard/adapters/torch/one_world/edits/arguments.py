"""The arguments of each framework that are compared with those of the saved job.

On a resume, ``settings`` reports what the user has edited, in the framework's own words (``Terms``). Free
text is not recorded. It may be a secret, such as ``hub_token``, or differ in each run, such as a path.
"""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Any

from procguard.adapters.torch.checkpointing.settings import DATA_SEED
from procguard.adapters.torch.one_world.edits.settings import Terms

TRANSFORMERS_TERMS = Terms(
    "on_step_begin",
    {
        "lr of the optimizer": "learning_rate",
        "lr_init of the scheduler": "learning_rate",
        "weight_decay of the optimizer": "weight_decay",
        "betas of the optimizer": "[adam_beta1, adam_beta2]",
        "eps of the optimizer": "adam_epsilon",
        "the type of the scheduler": "lr_scheduler_type",
        "num_warmup_steps of the scheduler": "warmup_steps",
        "num_training_steps of the scheduler": "the number of steps in the schedule",
    },
)
LIGHTNING_TERMS = Terms("on_train_batch_start", {})

COMPARED_BY_EFFECT = (
    *("optim", "learning_rate", "weight_decay", "adam_beta1", "adam_beta2", "adam_epsilon"),
    *("lr_scheduler_type", "warmup_steps", "warmup_ratio", "seed", "data_seed"),
)
"""Only the optimizer, the scheduler and the RNG state show which value of these is in force."""
OF_THE_PROCESS = ("local_rank", "rank", "disable_tqdm", "resume_from_checkpoint", "overwrite_output_dir")
"""These can differ between ranks or launches without changing the training."""
CHOICES = ("loss_type",)
"""Arguments whose text is one of a few names."""
LIGHTNING_ARGUMENTS = (
    *("max_epochs", "min_epochs", "max_steps", "min_steps", "limit_train_batches", "precision"),
    *("accumulate_grad_batches", "gradient_clip_val", "val_check_interval", "check_val_every_n_epoch"),
)


def transformers_arguments(trainer: Any) -> dict[str, Any]:
    """Return a Trainer's arguments, including those of subclasses, such as TRL's, and of PEFT's adapters."""
    args = trainer.args
    found = {
        name: value for name, value in _without_text(vars(args)).items() if name not in COMPARED_BY_EFFECT
    }
    adapters = getattr(trainer.model, "peft_config", None)
    for adapter, config in adapters.items() if isinstance(adapters, dict) else ():
        found |= {
            f"{name} of adapter {adapter!r}": value for name, value in _without_text(vars(config)).items()
        }
    return found | {DATA_SEED: args.seed if args.data_seed is None else args.data_seed}


def lightning_arguments(trainer: Any) -> dict[str, Any]:
    found = {name: getattr(trainer, name, None) for name in LIGHTNING_ARGUMENTS}
    for prefix, owner in (("hparams", trainer.lightning_module), ("datamodule.hparams", trainer.datamodule)):
        hparams = getattr(owner, "hparams", None)
        if isinstance(hparams, dict):  # reading another kind of configuration may run its resolvers
            found |= {f"{prefix}.{name}": value for name, value in _without_text(hparams).items()}
    return found


def _without_text(values: Mapping[Any, Any]) -> dict[str, Any]:
    found = {}
    for name, value in values.items():
        if name in OF_THE_PROCESS or str(name).startswith("_") or str(name).endswith("_port"):
            continue
        if isinstance(value, enum.Enum):
            found[name] = value.value
        elif value is None or isinstance(value, (int, float)) or name in CHOICES:
            found[name] = value
    return found
