"""An edited Trainer script uses the values that its one message names. An unedited one gets no message."""

from __future__ import annotations

from contextlib import suppress

import pytest

pytest.importorskip("transformers")
pytest.importorskip("lightning")

import lightning
import torch
import transformers
from torch.optim import lr_scheduler
from torch.utils.data import DataLoader

from procguard.adapters.torch.one_world.edits import fingerprints
from tests.adapters.torch.one_world.trainers import Network, rows
from tests.docs.pages import code_blocks
from tests.harness.auto_prepare import auto_prepared

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]
STEPS = 10


@pytest.fixture(autouse=True)
def in_temporary_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(fingerprints, "_was_seeded", False)


def with_transformers(directory="run", stop=None, model=None, data=None, callbacks=(), resumes=None, **edits):
    """Return the learning rate of each step that this run trains."""
    rates = []

    class Callback(transformers.TrainerCallback):
        def on_pre_optimizer_step(self, args, state, control, optimizer, **_):
            rates.append(optimizer.param_groups[0]["lr"])
            if len(rates) == stop:
                trainer.manager.request_stop()

    options = {"output_dir": "output", "learning_rate": 0.01, "num_train_epochs": 1, "save_strategy": "no"}
    with auto_prepared(directory), suppress(SystemExit):
        arguments = transformers.TrainingArguments(
            per_device_train_batch_size=1, use_cpu=True, disable_tqdm=True, report_to=[], **options | edits
        )
        trainer = transformers.Trainer(
            model or Network(None),
            arguments,
            train_dataset=data or rows(STEPS),
            callbacks=[*callbacks, Callback],
        )
        trainer.train(resumes)
    assert stop is None or len(rates) < STEPS - 2
    return rates


def one_cycle(optimizer, steps, share):
    return lr_scheduler.OneCycleLR(optimizer, optimizer.defaults["lr"], steps, pct_start=share)


def in_phases(optimizer, steps, share):
    phases = [lr_scheduler.LinearLR(optimizer, share), lr_scheduler.MultiStepLR(optimizer, [1, 2], share)]
    return lr_scheduler.SequentialLR(optimizer, phases, [int(20 * share)])


def with_lightning(
    directory="run", stop=None, schedule=one_cycle, epochs=1, model=None, resumes=None, **edits
):
    rates = []

    class Module(lightning.LightningModule):
        def training_step(self, batch):
            rates.append(trainer.optimizers[0].param_groups[0]["lr"])
            if len(rates) == stop:
                trainer.save_checkpoint("own.ckpt")
                trainer.strategy.manager.request_stop()
            return self.network(**batch)["loss"]

        def configure_optimizers(self):
            optimizer = torch.optim.SGD(self.parameters(), self.hparams.lr)
            scheduler = schedule(optimizer, epochs * STEPS, self.hparams.share)
            return [optimizer], [{"scheduler": scheduler, "interval": "step"}]

    module = Module()
    module.network = model or Network(None)
    module.hparams.update({"lr": 0.01, "share": 0.3} | edits)
    with auto_prepared(directory), suppress(SystemExit):
        trainer = lightning.Trainer(accelerator="cpu", max_epochs=epochs, barebones=True)
        trainer.fit(module, DataLoader(rows(STEPS)), ckpt_path=resumes)
    assert stop is None or len(rates) < STEPS - 2
    return rates


def reported(caplog):
    """Return the parts of the message about the old values that stay, and about the new ones that apply."""
    assert "cannot be restored" not in caplog.text
    (message,) = [each for each in caplog.messages if "script has changed" in each] or [""]
    assert "\n" not in message, "the console would escape it"
    caplog.clear()
    return message.partition("new values")[::2]


@pytest.mark.parametrize(
    ("train", "script", "edit", "named"),
    [
        (
            with_transformers,
            {"lr_scheduler_type": "polynomial"},
            {"learning_rate": 0.1},
            "learning_rate was 0.01",
        ),
        (with_transformers, {}, {"warmup_steps": 8}, "warmup_steps was 0 and is now 8"),
        (with_transformers, {}, {"lr_scheduler_type": "constant"}, "lr_scheduler_type was linear"),
        (with_lightning, {}, {"lr": 0.1}, "lr of the optimizer was 0.01"),
        (with_lightning, {"schedule": in_phases}, {"lr": 0.1, "share": 0.4}, "gamma of part 1"),
    ],
)
def test_the_saved_schedule_stays_through_further_restarts(train, script, edit, named, caplog):
    rates = train(stop=2, **script)
    for stop in (2, None):
        rates += train(stop=stop, **script | edit)
        kept, applied = reported(caplog)
        assert named in kept and "--checkpoint-dir" in kept and not applied
    assert rates == train(None, **script)


def test_a_longer_training_stretches_the_schedule_from_its_first_step_at_the_old_base_rate(caplog):
    with_transformers()
    rates = with_transformers(num_train_epochs=2, learning_rate=0.1)
    assert rates == with_transformers(None, num_train_epochs=2)[STEPS:]
    kept, applied = reported(caplog)
    assert "learning_rate" in kept and "num_train_epochs was 1 and is now 2" in applied


def test_a_longer_training_gets_a_longer_cycle(caplog):
    with_lightning()
    assert with_lightning(epochs=2) == with_lightning(None, epochs=2)[STEPS:]
    assert "total_steps of the scheduler was 10 and is now 20" in reported(caplog)[1]


def test_the_callback_of_the_manual_applies_a_new_rate(caplog):
    (block,) = [
        each for each in code_blocks("docs/guides/unchanged-scripts.md", "python") if "base_lrs" in each
    ]
    exec(block, names := {"TrainerCallback": transformers.TrainerCallback})
    done = len(with_transformers(stop=2))
    rates = with_transformers(learning_rate=0.1, callbacks=[names["ApplyLearningRate"]])
    assert rates == pytest.approx(with_transformers(None, learning_rate=0.1)[done:])
    assert "learning_rate was 0.01 and is now 0.1" in reported(caplog)[1]


def test_other_data_of_the_same_length_is_reported(caplog):
    with_transformers(stop=2)
    with_transformers(data=rows(STEPS + 1)[1:], max_grad_norm=0.5)
    _, applied = reported(caplog)
    assert "train_dataset was 10 samples" in applied and "max_grad_norm was 1 and is now 0.5" in applied


def test_the_frameworks_own_checkpoint_neither_hides_an_edit_nor_counts_as_one(caplog):
    with_transformers(stop=2, save_strategy="steps", save_steps=2)
    with_transformers(resumes=True, learning_rate=0.1)
    assert "learning_rate was 0.01" in reported(caplog)[0]
    with_lightning("other", stop=2)
    with_lightning("other", resumes="own.ckpt")
    assert reported(caplog) == ("", "")


def with_base(name, seed, head_seed=0):
    """Return a model with frozen layers. The last one stands for a head that no pretrained file holds."""
    model = Network(None)
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        layers = [torch.nn.Linear(2, 2) for _ in range(7)]
        torch.manual_seed(head_seed)
        model.base = torch.nn.Sequential(*layers, torch.nn.Linear(2, 2)).requires_grad_(False)
    model.base.name_or_path = name
    return model


@pytest.mark.parametrize("train", [with_transformers, with_lightning])
@pytest.mark.parametrize(
    ("before", "after", "is_seeded", "named"),
    [
        (("base", 1), ("instruct", 2), False, "the base model was 'base' and is now 'instruct'"),
        (("base", 1), ("base", 2), False, "frozen weights"),
        (("", 1), ("", 1, 5), True, "frozen weights"),
        (("", 1), ("", 2), False, None),
        (("job-1/base", 1), ("job-2/base", 1, 5), False, None),
    ],
)
def test_other_frozen_weights_are_reported_unless_they_may_be_random(
    train, before, after, is_seeded, named, caplog, monkeypatch
):
    monkeypatch.setattr(fingerprints, "_was_seeded", is_seeded)
    train(stop=2, model=(first := with_base(*before)))
    train(model=(second := with_base(*after)))
    assert all(map(torch.equal, first.base.parameters(), second.base.parameters()))
    kept, _ = reported(caplog)
    assert named in kept if named else not kept


@pytest.mark.parametrize("train", [with_transformers, with_lightning])
def test_paths_and_secrets_are_neither_compared_nor_stored(train, tmp_path, caplog):
    train(stop=2, output_dir="output-1", hub_token="made-up-token-1")
    train(output_dir="output-2", hub_token="made-up-token-2")
    assert reported(caplog) == ("", "")
    stored = b"".join(each.read_bytes() for each in (tmp_path / "run").rglob("*") if each.is_file())
    assert b"lr in group 0" in stored and b"made-up-token" not in stored


def test_an_adapter_names_the_base_model_that_it_was_trained_on():
    peft = pytest.importorskip("peft")
    sizes = {"vocab_size": 8, "hidden_size": 8, "intermediate_size": 8, "num_attention_heads": 1}
    data = [{"input_ids": torch.arange(4), "labels": torch.arange(4)}] * STEPS
    for name, stop in ("base", 3), ("instruct", None):
        config = transformers.LlamaConfig(num_hidden_layers=1, name_or_path=name, **sizes)
        model = peft.get_peft_model(
            transformers.LlamaForCausalLM(config), peft.LoraConfig(task_type="CAUSAL_LM")
        )
        with_transformers(stop=stop, model=model, data=data)
    assert model.peft_config["default"].base_model_name_or_path == "base"
