"""``ProcGuardTrainer`` against a plain ``Trainer``: sample order, held modules and rejected subclasses."""

from __future__ import annotations

import copy
import importlib.util
import json
from itertools import chain

import pytest

from procguard.errors import UsageError

if None in map(importlib.util.find_spec, ("transformers", "accelerate")):
    pytest.skip("Transformers is not installed", allow_module_level=True)

import numpy as np
import torch
from accelerate.data_loader import BatchSamplerShard
from torch.utils.data import BatchSampler, DataLoader, SequentialSampler, SubsetRandomSampler
from transformers import Trainer, TrainerCallback, TrainingArguments

from procguard.adapters.torch.replicas.data.batch_order import BatchOrder, BatchPosition
from procguard.adapters.transformers import ProcGuardTrainer
from procguard.adapters.transformers.sample_order import Layout, TorchrunOrder

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]


class LikeTorchrun(ProcGuardTrainer):
    _matches_torchrun = True


class Recorder(torch.nn.Linear):
    def __init__(self):
        torch.manual_seed(0)
        super().__init__(1, 1)
        self.batches = []

    def forward(self, labels):
        self.batches.append(labels.tolist())
        return {"loss": super().forward(labels[:, None] / 10).square().mean()}


def build(kind, directory, size=12, options=None, **arguments):
    defaults = {
        "per_device_train_batch_size": 3,
        "num_train_epochs": 3,
        "save_steps": 5,
        "learning_rate": 0.1,
    }
    args = TrainingArguments(
        str(directory), use_cpu=True, disable_tqdm=True, report_to=[], **defaults | arguments
    )
    return kind(Recorder(), args, train_dataset=[{"labels": n} for n in range(size)], **options or {})


def batches_of(trainer, checkpoint=None):
    trainer.train(checkpoint and str(checkpoint))
    return trainer.model.batches


@pytest.mark.parametrize(
    ("kind", "size", "arguments"),
    [
        (ProcGuardTrainer, 12, {"data_seed": 7}),
        (LikeTorchrun, 14, {"gradient_accumulation_steps": 2}),
        (LikeTorchrun, 14, {"dataloader_drop_last": True}),
    ],
)
def test_a_new_job_has_trainers_order_and_continues_its_checkpoint_in_mid_epoch(
    tmp_path, kind, size, arguments
):
    expected = batches_of(build(Trainer, tmp_path / "plain", size, **arguments))
    assert batches_of(build(kind, tmp_path / "new", size, **arguments)) == expected
    checkpoint = tmp_path / "plain" / "checkpoint-5"
    resumed = batches_of(build(Trainer, tmp_path / "resumed", size, **arguments), checkpoint)
    rest = expected[-len(resumed) :]  # with Accelerate 1.3, Trainer itself resumes in another order
    assert batches_of(build(kind, tmp_path / "ported", size, **arguments), checkpoint) == rest


@pytest.mark.parametrize("kind", [ProcGuardTrainer, LikeTorchrun])
def test_a_job_that_began_without_an_order_seed_keeps_its_order(tmp_path, kind):
    build(ProcGuardTrainer, tmp_path, max_steps=5).train()
    checkpoint = tmp_path / "checkpoint-5"
    (checkpoint / "procguard_state.json").write_text(json.dumps({"step": 5, "batches_committed": 5}))
    released = [n for epoch in range(3) for n in np.random.RandomState([42, epoch]).permutation(12)]
    assert [*chain(*batches_of(build(kind, tmp_path), checkpoint))] == released[15:]


@pytest.mark.parametrize("drop_last", [False, True])
@pytest.mark.parametrize("size", [3, 12, 13, 20, 24, 25])
@pytest.mark.parametrize(("lanes", "ranks"), [(1, 1), (2, 1), (3, 2)])
def test_each_lane_has_the_batches_that_accelerate_gives_to_its_ranks(lanes, ranks, size, drop_last):
    batches = BatchSampler(SequentialSampler(range(size)), 2, drop_last)
    order = TorchrunOrder(batches, range(size), 0, Layout(lanes, ranks, 2), lambda: 0)
    steps = [range(step * lanes * 2, (step + 1) * lanes * 2) for step in range(order.steps_per_epoch)]
    shares = [share for step in steps for index in range(2) for share in order.divide(step, index, 2)]
    for lane, rank in np.ndindex(lanes, ranks):
        own = BatchOrder(order.size, 2, group_rank=rank, group_world_size=ranks)
        found = [order.samples(own, BatchPosition(share)) for share in shares if share % lanes == lane]
        shard = BatchSamplerShard(batches, lanes * ranks, lane * ranks + rank)
        assert found == list(shard if lanes * ranks > 1 else batches)


class Shuffled:
    """A batch sampler with a generator that it never reseeds. Its ``len()`` is too low in later epochs."""

    def __init__(self):
        self.generator, self.epoch = torch.Generator().manual_seed(3), 0

    def set_epoch(self, epoch):
        self.epoch = epoch

    def __len__(self):
        return 4

    def __iter__(self):
        return iter(torch.randperm(12, generator=self.generator).view(6 if self.epoch else 4, -1).tolist())


@pytest.mark.parametrize("kind", [ProcGuardTrainer, LikeTorchrun])
def test_a_sampler_with_a_generator_and_an_estimated_length_keeps_its_order_after_a_resume(tmp_path, kind):
    class Estimating(kind):
        def get_train_dataloader(self):
            return DataLoader(self.train_dataset, batch_sampler=Shuffled())

    sampler, expected = Shuffled(), []
    for epoch in range(3):
        sampler.set_epoch(epoch)
        expected += list(sampler)[:4]
    assert batches_of(build(Estimating, tmp_path)) == expected
    assert batches_of(build(Estimating, tmp_path), tmp_path / "checkpoint-10") == expected[10:]


class TwoGenerators:
    """Shuffles the batches of a sampler that has a generator of its own."""

    def __init__(self):
        self.sampler = SubsetRandomSampler(range(12), torch.Generator().manual_seed(3))
        self.generator, self.passes = torch.Generator().manual_seed(4), 0

    def __len__(self):
        return 4

    def __iter__(self):
        self.passes += 1
        batches = list(BatchSampler(self.sampler, 3, drop_last=False))
        return (batches[index] for index in torch.randperm(4, generator=self.generator))


@pytest.mark.parametrize("kind", [ProcGuardTrainer, LikeTorchrun])
def test_a_resume_continues_a_samplers_generators_without_replaying_all_epochs(tmp_path, kind):
    def train(epochs):
        class Sampling(kind):
            def get_train_dataloader(self):
                return DataLoader(self.train_dataset, batch_sampler=sampler)

        sampler, options = TwoGenerators(), {"checkpoint_dir": tmp_path / "run"}
        trainer = build(Sampling, tmp_path, options=options, num_train_epochs=epochs, save_strategy="no")
        return batches_of(trainer), sampler.passes

    plain = TwoGenerators()
    expected = [batch for _ in range(32) for batch in plain]
    assert train(30)[0] == expected[:120]
    batches, passes = train(32)
    assert batches == expected[120:]
    assert passes < 15


@pytest.mark.parametrize("kind", [ProcGuardTrainer, LikeTorchrun])
def test_an_unknown_sampler_that_repeats_batches_needs_a_single_replica(tmp_path, kind):
    repeated = [[n // 2, 6 + n // 2] for n in range(12)]

    class Repeating(kind):
        def get_train_dataloader(self):
            return DataLoader(self.train_dataset, batch_sampler=repeated)

    assert batches_of(build(Repeating, tmp_path, num_train_epochs=1)) == repeated
    trainer = build(Repeating, tmp_path, options={"replicas": 2})
    with pytest.raises(UsageError, match=r"repeats each batch.*Repeating"):
        trainer.train()
    assert not trainer.model.batches


@pytest.mark.parametrize("option", ["replicas", "checkpoint_dir"])
def test_trained_parameters_outside_the_model_are_rejected_with_an_option_that_would_miss_them(
    tmp_path, option
):
    trainer = build(
        LikeTorchrun, tmp_path, options={option: 2 if option == "replicas" else tmp_path / "saved"}
    )
    trainer.loss = torch.nn.Linear(1, 1)
    trainer.optimizer = torch.optim.SGD([*trainer.model.parameters(), *trainer.loss.parameters()])
    with pytest.raises(UsageError, match=r"trainer\.loss\.weight"):
        trainer.train()
    assert not trainer.model.batches


def test_grpo_on_a_stream_is_rejected_with_several_replicas(tmp_path):
    class Stream(torch.utils.data.IterableDataset):
        def __iter__(self):
            return ({"labels": n} for n in range(12))

    grpo = type("GRPOTrainer", (Trainer,), {"__module__": "trl.trainer.grpo_trainer"})
    trainer = build(
        type("Both", (ProcGuardTrainer, grpo), {}), tmp_path, options={"replicas": 2}, max_steps=2
    )
    trainer.train_dataset = Stream()
    with pytest.raises(UsageError, match="without streaming"):
        trainer.train()


class Average(TrainerCallback):
    """Creates its module only when training begins."""

    def on_train_begin(self, args, state, control, model, **kwargs):
        self.average = copy.deepcopy(model)

    def on_step_end(self, args, state, control, model, **kwargs):
        self.average.weight.data.lerp_(model.weight.data, 0.1)


@pytest.mark.parametrize("is_built_in", [False, True])
def test_a_resume_restores_the_held_modules_that_changed_and_stores_no_others(tmp_path, is_built_in):
    def train(kind, steps, checkpoint=None):
        options = {"checkpoint_dir": tmp_path / "built-in"} if is_built_in and kind is not Trainer else {}
        trainer = build(kind, tmp_path, options=options, max_steps=steps, lr_scheduler_type="constant")
        trainer.reference, callback = Recorder(), Average()
        trainer.add_callback(callback)
        trainer.train(checkpoint)
        return callback.average.weight.item()

    expected = train(Trainer, 8)
    train(ProcGuardTrainer, 5)
    checkpoint = tmp_path / "checkpoint-5"
    assert list(torch.load(checkpoint / "procguard_modules_0.pt")) == ["Average 1.average"]
    assert train(ProcGuardTrainer, 8, None if is_built_in else str(checkpoint)) == pytest.approx(expected)


def test_one_replica_trains_and_resumes_a_loss_with_parameters(tmp_path):
    class Scaled(Trainer):
        def compute_loss(self, *args, **kwargs):
            return self.loss(super().compute_loss(*args, **kwargs)[None]).square().sum()

    def train(kind, steps, checkpoint=None):
        trainer = build(kind, tmp_path, max_steps=steps, lr_scheduler_type="constant")
        trainer.loss = torch.nn.Linear(1, 1)
        trainer.optimizer = torch.optim.Adam([*trainer.model.parameters(), *trainer.loss.parameters()], 0.01)
        trainer.add_callback(ZeroGrad())
        trainer.train(checkpoint)
        return [trainer.model.weight.item(), trainer.loss.weight.item()]

    class ZeroGrad(TrainerCallback):
        def on_step_end(self, args, state, control, optimizer, **kwargs):
            optimizer.zero_grad()

    expected, ported = train(Scaled, 8), type("Ported", (ProcGuardTrainer, Scaled), {})
    train(ported, 5)
    assert train(ported, 8, str(tmp_path / "checkpoint-5")) == pytest.approx(expected)
