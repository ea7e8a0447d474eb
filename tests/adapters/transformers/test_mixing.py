"""``auto_prepare`` mixes ``ProcGuardTrainer`` into each ``Trainer`` class that a script instantiates."""

from __future__ import annotations

import importlib.util
import inspect
from abc import ABC

import pytest

if importlib.util.find_spec("transformers") is None:  # importing it takes seconds
    pytest.skip("Transformers is not installed: pip install '.[transformers]'", allow_module_level=True)

import torch
from transformers import Seq2SeqTrainer, Seq2SeqTrainingArguments, Trainer

from procguard.adapters.transformers import ProcGuardTrainer
from procguard.errors import UsageError

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore"),
]  # raised by Transformers and torch

ROWS = [{"x": torch.tensor([at / 16])} for at in range(16)]


class Model(torch.nn.Linear):
    def forward(self, x):
        return {"loss": super().forward(x).square().mean()}


class Custom(Trainer, ABC):
    """Like TRL's trainers, uses ``args`` first, and then calls ``super().__init__`` with keywords."""

    def __init__(self, model, args, checkpoint_dir=None, **kwargs):
        self.own_directory, self.own_seed, self.steps_seen = checkpoint_dir, args.seed, []
        super().__init__(model=model, args=args, **kwargs)

    def training_step(self, *args, **kwargs):
        self.steps_seen.append(self.manager.current_step())
        return super().training_step(*args, **kwargs)


@pytest.fixture
def arguments(tmp_path):
    return Seq2SeqTrainingArguments(
        str(tmp_path / "output"),
        max_steps=3,
        use_cpu=True,
        report_to=[],
        save_strategy="no",
        disable_tqdm=True,
    )


@pytest.mark.parametrize("cls", [Trainer, Seq2SeqTrainer, Custom])
def test_a_trainer_keeps_its_class_name_and_one_line_is_logged(auto_prepare, arguments, caplog, cls):
    signature = inspect.signature(cls)
    auto_prepare()
    trainer = cls(Model(1, 1), arguments, train_dataset=ROWS)
    assert isinstance(trainer, ProcGuardTrainer) and isinstance(trainer, cls)
    assert type(trainer).__name__ == cls.__name__
    assert inspect.signature(cls) == signature
    assert len([each for each in caplog.records if each.name == "procguard.adapters.auto"]) == 1


def test_a_subclass_keeps_its_keywords_and_overrides_and_the_options_apply(auto_prepare, arguments, tmp_path):
    auto_prepare(checkpoint_dir=tmp_path / "run", check_state_every=2)
    trainer = Custom(Model(1, 1), arguments, checkpoint_dir="the script's", train_dataset=ROWS)
    trainer.train()
    assert (trainer.own_directory, trainer.steps_seen) == ("the script's", [0, 1, 2])
    auto_prepare(checkpoint_dir=tmp_path / "run")  # as in a second run of the script
    resumed = Custom(Model(1, 1), arguments, train_dataset=ROWS)
    resumed.train()
    assert resumed.steps_seen == []
    torch.testing.assert_close(resumed.model.state_dict(), trainer.model.state_dict())


def test_a_second_training_does_not_resume_the_first(auto_prepare, arguments, tmp_path):
    auto_prepare(checkpoint_dir=tmp_path / "run")
    Trainer(Model(1, 1), arguments, train_dataset=ROWS).train()
    with pytest.raises(UsageError, match="--checkpoint-dir"):
        Trainer(Model(1, 1), arguments, train_dataset=ROWS).train()


def test_a_loss_that_gathers_from_all_ranks_is_rejected_with_replicas(auto_prepare, arguments):
    auto_prepare(replicas=2)
    trainer = Trainer(Model(1, 1), arguments, train_dataset=ROWS)
    trainer.loss = torch.nn.Sequential(torch.nn.Identity())
    trainer.loss[0].gather_across_devices = True
    with pytest.raises(UsageError, match="gather_across_devices"):
        trainer.train()


def test_a_procguard_trainer_is_left_as_it_is(auto_prepare, arguments):
    auto_prepare()
    assert type(ProcGuardTrainer(Model(1, 1), arguments, train_dataset=ROWS)) is ProcGuardTrainer
