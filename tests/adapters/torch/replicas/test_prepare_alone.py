"""``prepare()`` keeps a script's data loader, optimizer and LR scheduler working, also after a resume.

``prepare()`` wraps these objects for fault tolerance. The tests run at most one replica, in the test process.
A step is discarded if it fails: its update is not applied, and its batch is repeated.
"""

from __future__ import annotations

import copy
import io
from contextlib import closing, nullcontext
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from torch.optim import lr_scheduler  # noqa: E402
from torch.utils.data import DataLoader, Dataset, DistributedSampler, RandomSampler, WeightedRandomSampler  # noqa: E402

from procguard.adapters.torch import job_rank, prepare  # noqa: E402
from procguard.adapters.torch.replicas.wrappers import discovered_state  # noqa: E402
from procguard.errors import UsageError  # noqa: E402
from tests.adapters.torch.reference import Net, loss_of  # noqa: E402

pytestmark = pytest.mark.slow


@pytest.fixture
def start():
    """Yield a function that calls ``prepare()`` with a small model and the given loader."""
    managers = []

    def start(loader, make_scheduler=lambda sgd: None, **options):
        net = Net()
        sgd = torch.optim.SGD(net.parameters(), 0.1, momentum=0.5)
        scheduler = make_scheduler(sgd)
        given = scheduler if "scheduler_interval" in options else None
        manager, model, optimizer, loader = prepare(net, sgd, loader, given, **options)
        managers.append(manager)
        return SimpleNamespace(
            manager=manager, model=model, optimizer=optimizer, loader=loader, scheduler=scheduler
        )

    yield start
    for manager in managers:
        manager.shutdown()


def step(run, batch, *, fails=False):
    run.optimizer.zero_grad()
    loss_of(run.model, batch.long()).backward()
    if fails:
        run.manager.report_error(RuntimeError("injected"))
    return run.optimizer.step()


def one_pass(run):
    """Train for one epoch, and return the batches of the committed steps."""
    return [batch.tolist() for batch in run.loader if step(run, batch)]


def shuffled(seed, **options):
    return DataLoader(range(12), 4, shuffle=True, generator=torch.Generator().manual_seed(seed), **options)


def rate(run):
    return run.optimizer.param_groups[0]["lr"]


@pytest.mark.parametrize("options", [{}, {"num_workers": 1, "persistent_workers": True}])
def test_a_seeded_generator_gives_the_same_sample_order_as_without_procguard(start, options):
    run, plain = start(shuffled(7, **options)), shuffled(7, **options)
    assert [one_pass(run) for _ in run.loader.epochs(3)] == [[b.tolist() for b in plain] for _ in range(3)]


@pytest.mark.parametrize("source", ["checkpoint", "peer"])
@pytest.mark.parametrize(
    "options", [{}, {"num_workers": 1, "persistent_workers": True, "prefetch_factor": 4}]
)
def test_a_resume_continues_a_generators_order_without_replaying_all_epochs(
    start, tmp_path, monkeypatch, source, options
):
    plain = shuffled(7, **options)
    expected = [[batch.tolist() for batch in plain] for _ in range(13)]
    first = start(shuffled(7, **options), checkpoint_dir=tmp_path)
    assert [one_pass(first) for _ in first.loader.epochs(12)] == expected[:12]
    first.manager.shutdown()
    monkeypatch.setattr(torch, "randperm", permutations := Mock(wraps=torch.randperm))
    second = start(shuffled(7, **options), checkpoint_dir=tmp_path if source == "checkpoint" else None)
    if source == "peer":
        second.manager._state.load(first.manager._state.save())
    assert [one_pass(second) for _ in second.loader.epochs(13)] == expected[12:]
    assert permutations.call_count <= 2 * 5


def test_shuffling_a_large_dataset_and_allocating_a_large_buffer_are_pauses(
    start, tmp_path, monkeypatch, caplog
):
    caplog.set_level("DEBUG", "procguard.client.progress")
    monkeypatch.setattr("procguard.adapters.torch.replicas.data.elastic_sampler.SLOW_SHUFFLE_SAMPLES", 12)
    monkeypatch.setattr("procguard.adapters.torch.checkpointing.saving.copying.SLOW_BUFFER_BYTES", 0)
    run = start(shuffled(7), checkpoint_dir=tmp_path)
    for _ in run.loader.epochs(2):
        one_pass(run)
    assert caplog.text.count("paused: shuffling") == 2
    assert caplog.text.count("paused: allocating a snapshot") == 1


def test_the_seed_of_a_weighted_samplers_generator_determines_the_sample_order(start):
    def order(seed):
        sampler = WeightedRandomSampler([1.0] * 12, 12, generator=torch.Generator().manual_seed(seed))
        return one_pass(start(DataLoader(range(12), 4, sampler=sampler)))

    assert order(1) == order(1) != order(2)


@pytest.mark.parametrize("first_seed", [None, 0], ids=["generator", "as earlier releases"])
@pytest.mark.parametrize("uses_checkpoint_dir", [False, True])
def test_a_resumed_job_keeps_its_original_sample_order_even_if_the_loader_has_a_new_seed(
    start, tmp_path, uses_checkpoint_dir, first_seed
):
    whole = start(shuffled(1), seed=first_seed)
    expected = [one_pass(whole) for _ in range(2)]
    options = {"checkpoint_dir": tmp_path} if uses_checkpoint_dir else {}
    first = start(shuffled(1), seed=first_seed, **options)
    one_pass(first)
    first.manager.shutdown()
    second = start(shuffled(2), **options)
    assert first.manager.state_dict().keys() == {"step", "batches_committed", "committed_in"}
    if not uses_checkpoint_dir:
        second.manager.load_state_dict(first.manager.state_dict())
    assert [one_pass(second) for _ in second.loader.epochs(2)] == expected[1:]


@pytest.mark.filterwarnings("ignore")  # DCP warns that torch.distributed is not initialized
def test_the_manager_loads_its_counters_and_seed_from_a_dcp_checkpoint_of_an_earlier_release(start, tmp_path):
    """``dcp.load`` rejects a state dict with a key that the checkpoint lacks, so the keys cannot change."""
    from torch.distributed import checkpoint as dcp

    dcp.save({"manager": {"step": 3, "batches_committed": 3, "committed_in": ~5}}, checkpoint_id=tmp_path)
    manager = start(shuffled(1)).manager
    dcp.load({"manager": manager}, checkpoint_id=tmp_path)
    assert (manager.current_step(), manager.order_seed) == (3, 5)


@pytest.mark.parametrize("failures", [4, 5])
def test_without_a_lighthouse_a_batch_that_fails_five_times_raises_an_error_with_its_samples(start, failures):
    run, left = start(DataLoader(range(12), 4)), failures
    with pytest.raises(UsageError, match=r"samples 4, 5, 6, 7.*injected") if failures == 5 else nullcontext():
        for batch in run.loader:
            left -= not step(run, batch, fails=4 in batch and left > 0)
    assert (left, run.manager.current_step()) == (0, 1 if failures == 5 else 3)


class EpochDataset(Dataset):
    """A dataset whose samples all equal its ``epoch`` attribute."""

    epoch = 0

    def __len__(self):
        return 8

    def __getitem__(self, index):
        return self.epoch


@pytest.mark.parametrize(("persistent", "expected_epochs"), [(False, [0, 1, 2]), (True, [0, 0, 0])])
def test_dataset_changes_between_epochs_reach_only_non_persistent_loader_workers(
    start, persistent, expected_epochs
):
    run = start(DataLoader(EpochDataset(), 4, num_workers=1, persistent_workers=persistent))
    passes = [one_pass(run) for run.loader.dataset.epoch in run.loader.epochs(3)]
    assert passes == [[[each] * 4] * 2 for each in expected_epochs]


@pytest.mark.parametrize("loop", ["epochs", "range"])
def test_fetching_a_batch_without_training_on_it_does_not_advance_the_loader(start, loop):
    run, passes = start(DataLoader(range(4), 2)), []
    for _ in run.loader:
        break
    for _ in run.loader.epochs(2) if loop == "epochs" else range(2):
        assert next(iter(run.loader)).tolist() == next(iter(run.loader)).tolist() == [0, 1]
        passes.append([])
        for batch in run.loader:
            assert step(run, batch)
            passes[-1] += batch.tolist()
            next(iter(run.loader))
    run.manager.shutdown()
    assert passes == [[0, 1, 2, 3]] * 2 and run.manager.current_step() == 4
    assert [batch.tolist() for batch in run.loader] == [[0, 1], [2, 3]]


def test_calling_next_iter_loader_in_each_step_yields_consecutive_batches(start):
    run, batches = start(DataLoader(range(6), 2)), []
    for _ in run.manager.steps(4):
        batches.append(next(iter(run.loader)))
        assert step(run, batches[-1])
    assert torch.cat(batches).tolist() == [0, 1, 2, 3, 4, 5, 0, 1]


def test_the_loader_length_accounts_for_accumulation_global_batch_size_and_replica_count(start, monkeypatch):
    assert len(start(DataLoader(range(13), 2), batches_per_step=2).loader) == 8
    assert len(start(DataLoader(range(13), 2), global_batch_size=6).loader) == 3
    run = start(DataLoader(range(13), 2))
    monkeypatch.setattr(run.manager, "_expected_replicas", 3)
    assert len(run.loader) == 3


@pytest.mark.parametrize("loop", ["range", "set_epoch", "while", "own counter"])
@pytest.mark.parametrize("scheduler_after_prepare", [False, True], ids=["scheduler first", "scheduler last"])
@pytest.mark.slow
def test_a_resumed_loop_ends_with_the_same_step_weights_and_lr_as_an_uninterrupted_loop(
    start, tmp_path, loop, scheduler_after_prepare
):
    """Covers four ways to write the epoch loop, and a scheduler created before or after ``prepare()``."""

    def schedule(sgd):
        return lr_scheduler.CosineAnnealingLR(sgd, 6)

    def train(epochs, **options):
        own = {"epoch": 0}
        if loop == "own counter":
            options |= {"state_dict": own.copy, "load_state_dict": own.update}
        run = start(DataLoader(range(8), 4), *[schedule][scheduler_after_prepare:], **options)
        scheduler = run.scheduler or schedule(run.optimizer)
        next(iter(run.loader))
        if loop == "set_epoch":
            print("resuming at", run.manager.current_step())
        for epoch in (
            iter(lambda: run.loader.epoch, epochs) if loop == "while" else range(own["epoch"], epochs)
        ):
            if loop == "set_epoch":
                run.loader.sampler.set_epoch(epoch)
            assert one_pass(run) or loop in ("range", "set_epoch")
            scheduler.step()
            own["epoch"] = epoch + 1
        run.manager.shutdown()
        return run.manager.current_step(), run.model.state_dict(), rate(run)

    train(2, checkpoint_dir=tmp_path)
    torch.testing.assert_close(train(5, checkpoint_dir=tmp_path), train(5), rtol=0, atol=0)


@pytest.mark.parametrize("count", [1, 2])
def test_the_grad_scaler_in_use_is_checkpointed_even_if_an_unused_one_exists(start, tmp_path, count):
    def train(steps):
        scalers = [torch.amp.GradScaler("cpu", 4.0, growth_interval=2) for _ in range(count)]
        run = start(None, checkpoint_dir=tmp_path)
        for _ in run.manager.steps(steps):
            run.optimizer.zero_grad()
            scalers[-1].scale(loss_of(run.model, [0, 1])).backward()
            scalers[-1].step(run.optimizer)
            scalers[-1].update()
        run.manager.shutdown()
        return scalers[-1].get_scale()

    assert [train(3), train(6)] == [8.0, 32.0]


@pytest.mark.parametrize(("interval", "decays"), [("step", 6), ("epoch", 2), ("manual", 0)])
def test_scheduler_interval_sets_how_often_the_scheduler_advances(start, interval, decays):
    run = start(
        DataLoader(range(12), 4), lambda sgd: lr_scheduler.StepLR(sgd, 1, 0.5), scheduler_interval=interval
    )
    for _ in run.loader.epochs(2):
        one_pass(run)
    assert rate(run) == 0.1 * 0.5**decays


def test_a_per_epoch_lr_schedule_that_is_stepped_per_batch_logs_one_warning(start, caplog):
    """The learning rate decays too fast, so the warning suggests ``scheduler_interval='epoch'``."""
    one_pass(
        start(
            DataLoader(range(48), 2), lambda sgd: lr_scheduler.StepLR(sgd, 1, 0.7), scheduler_interval="step"
        )
    )
    assert caplog.text.count("scheduler_interval='epoch'") == 1


@pytest.mark.parametrize("when", ["before", "after"])
def test_an_explicit_scheduler_step_is_undone_if_the_training_step_is_discarded(start, when):
    run, failures = start(DataLoader(range(12), 4), lambda sgd: lr_scheduler.StepLR(sgd, 1, 0.5)), [1, 1, 0]
    run.optimizer.optim._opt_called = True  # silences PyTorch's warning about the call order
    for batch in run.loader:
        if when == "before":
            run.scheduler.step()
        step(run, batch, fails=failures and failures.pop())
        if when == "after":
            run.scheduler.step()
    assert (run.manager.steps_begun(), rate(run)) == (5, 0.1 * 0.5**3)


def test_a_scheduler_that_is_created_during_training_is_checkpointed(start, tmp_path):
    def train(steps):
        run = start(None, checkpoint_dir=tmp_path)
        for _ in run.manager.steps(2):
            step(run, torch.arange(2))
        scheduler = lr_scheduler.LambdaLR(run.optimizer, lambda done: 1 / (1 + done))
        for _ in run.manager.steps(steps):
            step(run, torch.arange(2))
            scheduler.step()
        run.manager.shutdown()
        return rate(run)

    assert [train(5), train(6)] == pytest.approx([0.1 / 4, 0.1 / 5])


def test_a_scheduler_with_unserializable_state_raises_a_usage_error_in_the_first_step(start):
    run = start(None, lambda sgd: lr_scheduler.StepLR(sgd, 1))
    run.scheduler.helper = object()
    with pytest.raises(UsageError, match="StepLR"):
        step(run, torch.arange(2))


def test_a_copy_of_the_prepared_model_has_the_same_weights_and_is_detached_from_the_job(start):
    """Backward on a deep-copied or unpickled model starts no step and gives the original no gradients."""
    run, file = start(None), io.BytesIO()
    torch.save(run.model, file)
    for other in (copy.deepcopy(run.model), torch.load(io.BytesIO(file.getvalue()), weights_only=False)):
        torch.testing.assert_close(other.state_dict(), run.model.state_dict())
        loss_of(other, [0]).backward()
        assert other.head.weight.grad is not None and run.model.head.weight.grad is None
    assert not run.manager.steps_begun()


def test_several_optimizers_match_plain_pytorch_after_discarded_steps_and_a_resume(tmp_path):
    """An error between two optimizers' updates must also roll back the update that was already applied."""

    def train(steps, failures=(), uses_prepare=True):
        actor, critic, target = Net(1), Net(2), Net(3)
        optimizers = [torch.optim.Adam(each.parameters(), 0.01) for each in (critic, actor)]
        optimizers.append(torch.optim.SGD([*critic.parameters(), *actor.parameters()], 0.01, momentum=0.9))
        models, failures = [actor, critic, target], list(failures)
        if uses_prepare:
            manager, _, optimizers, _ = prepare(models, optimizers, None, checkpoint_dir=tmp_path)
        for number in manager.steps(steps) if uses_prepare else range(steps):
            for index, optimizer in enumerate(optimizers[: 3 if number % 2 else 2]):
                optimizer.zero_grad()
                (loss_of(actor, [number]) * loss_of(critic, [number + 1])).backward()
                if index == 1 and number in failures:
                    failures.remove(number)
                    manager.report_error(RuntimeError("injected"))
                optimizer.step()
        if uses_prepare:
            manager.shutdown()
        return [each.state_dict() for each in models]

    train(3, failures=[0, 1])
    torch.testing.assert_close(train(6, failures=[4]), train(6, uses_prepare=False), rtol=0, atol=0)


def test_step_all_matches_plain_pytorch_through_a_discarded_step_without_a_backup(monkeypatch):
    def optimizers_of(net):
        first, *others = net.parameters()
        return [torch.optim.SGD(others, 0.1, momentum=0.9), torch.optim.Adam([first], 0.01)]

    monkeypatch.delattr("procguard.adapters.torch.replicas.wrappers.updates.Backup")
    net, reference, commits = Net(), Net(), []
    manager, model, optimizers, _ = prepare(net, optimizers_of(net), None)
    with closing(SimpleNamespace(close=manager.shutdown)):
        for number in manager.steps(3):
            model.zero_grad()
            loss_of(model, [number]).backward()
            if len(commits) == 1:
                manager.report_error(RuntimeError("injected"))
            commits.append(optimizers[0].step_all())
    optimizers = optimizers_of(reference)
    for number in range(3):
        reference.zero_grad()
        loss_of(reference, [number]).backward()
        for optimizer in optimizers:
            optimizer.step()
    assert commits == [True, False, True, True]
    torch.testing.assert_close(net.state_dict(), reference.state_dict(), rtol=0, atol=0)


def test_two_optimizers_can_each_iterate_over_the_same_micro_batches_in_one_step():
    nets = [Net(1), Net(2)]
    sgds = [torch.optim.SGD(each.parameters(), 0.1) for each in nets]
    manager, models, optimizers, loader = prepare(nets, sgds, DataLoader(range(8), 2), global_batch_size=4)
    with closing(SimpleNamespace(close=manager.shutdown)):
        seen = []
        for _ in manager.steps(2):
            batches = loader.micro_batches()
            for model, optimizer in zip(models, optimizers, strict=True):
                optimizer.zero_grad()
                for batch in batches:
                    loss_of(model, batch).backward()
                    seen += batch.tolist()
                assert optimizer.step()
    assert seen == [0, 1, 2, 3] * 2 + [4, 5, 6, 7] * 2


def test_iterating_over_epochs_or_steps_without_training_raises_instead_of_looping_forever(start):
    run = start(DataLoader(range(4), 2))
    for iterations in (run.loader.epochs(2), run.manager.steps(2)):
        with pytest.raises(UsageError, match="indefinitely"):
            list(iterations)


def test_job_rank_is_the_replica_index_times_the_world_size_plus_the_rank(monkeypatch):
    for name, value in {"REPLICA_GROUP_ID": "2", "WORLD_SIZE": "4", "RANK": "1"}.items():
        monkeypatch.setenv(name, value)
    assert job_rank() == 9


@pytest.mark.parametrize(("loop", "max_searches"), [("constant", 1), ("scheduler", 1), ("by hand", 3)])
def test_automatic_scheduler_discovery_runs_at_most_three_times_in_40_steps(
    start, monkeypatch, loop, max_searches
):
    """ProcGuard finds LR schedulers by searching for objects that refer to the optimizer, which is slow."""
    searches, search = [], discovered_state._referrers
    monkeypatch.setattr(discovered_state, "_referrers", lambda each: searches.append(1) or search(each))
    run = start(None, lambda sgd: lr_scheduler.StepLR(sgd, 2) if loop == "scheduler" else None)
    for number in run.manager.steps(40):
        if loop == "by hand":
            run.optimizer.param_groups[0]["lr"] = 0.1 / (2 + number)
        step(run, torch.arange(2))
        if run.scheduler:
            run.scheduler.step()
    assert 1 <= len(searches) <= max_searches


@pytest.mark.parametrize("stop_after", [3, 4, None], ids=["boundary", "within", "finished"])
@pytest.mark.parametrize("loop", ["epochs", "range"])
@pytest.mark.slow
def test_weight_initialization_and_per_epoch_code_do_not_take_effect_twice_after_a_resume(
    start, tmp_path, loop, stop_after
):
    """A resumed run gives the same results as an uninterrupted run.

    The script initializes a weight, decays the learning rate before each epoch, and adds the weight to a
    running total after each epoch.
    """

    def train(epochs, stop_after=None, **options):
        run, total = start(DataLoader(range(8), 4), **options), {"weights": torch.zeros(1, 7)}
        run.model.head.weight.data.fill_(0.5)
        run.manager.register_state_dict_fn("total", total.update, total.copy)
        for _ in run.loader.epochs(epochs) if loop == "epochs" else range(epochs):
            run.optimizer.param_groups[0]["lr"] *= 0.8
            for batch in run.loader:
                step(run, batch)
                if run.manager.current_step() == stop_after:
                    run.manager.request_stop()  # the stop takes effect after the next step
            total["weights"] += run.model.head.weight.detach()
        run.manager.shutdown()
        return run.model.state_dict(), rate(run), total

    with pytest.raises(SystemExit) if stop_after else nullcontext():
        train(5 if stop_after else 2, stop_after, checkpoint_dir=tmp_path)
    torch.testing.assert_close(train(5, checkpoint_dir=tmp_path), train(5), rtol=0, atol=0)


def test_a_learning_rate_that_the_script_sets_after_resuming_overrides_the_saved_one(start, tmp_path):
    first = start(DataLoader(range(8), 4), checkpoint_dir=tmp_path)
    for batch in first.loader:
        step(first, batch)
        first.manager.shutdown()
        break
    second = start(DataLoader(range(8), 4), checkpoint_dir=tmp_path)
    second.optimizer.param_groups[0]["lr"] = 0.5
    assert [len(one_pass(second)) for _ in second.loader.epochs(1)] == [1] and rate(second) == 0.5


def test_the_sample_order_of_a_distributed_sampler_is_preserved(start):
    sampler = DistributedSampler(range(12), 1, 0, seed=3)
    run = start(DataLoader(range(12), 4, sampler=sampler))
    for epoch in run.loader.epochs(3):
        sampler.set_epoch(epoch)
        assert [index for batch in one_pass(run) for index in batch] == list(sampler)


def test_loader_enumerate_starts_at_the_resumed_batch_and_repeats_the_index_of_a_discarded_step(start):
    run = start(DataLoader(range(8), 2))
    run.manager.load_state_dict({"step": 5, "batches_committed": 5})
    failures = [0, 1, 0]
    seen = [(i, step(run, batch, fails=failures and failures.pop())) for i, batch in run.loader.enumerate(1)]
    assert seen == [(2, True), (3, False), (3, True), (4, True)]


def test_epochs_yields_an_unfinished_epoch_again_and_warns_once(start, caplog):
    """The body of the ``loader.epochs()`` loop trains on only one of the epoch's three batches."""
    run = start(DataLoader(range(6), 2))
    assert [(epoch, step(run, run.loader.take())) for epoch in run.loader.epochs(1)] == [(0, True)] * 3
    assert caplog.text.count("yields it again") == 1


def test_a_zero_redundancy_optimizer_is_rejected_with_a_hint_to_use_fully_shard():
    """A stub with a ``consolidate_state_dict`` attribute stands in for ``ZeroRedundancyOptimizer``."""
    net = Net()
    sharded = type("Zero", (torch.optim.SGD,), {"consolidate_state_dict": None})(net.parameters())
    with pytest.raises(UsageError, match="fully_shard"):
        prepare(net, sharded, None)


def test_a_random_sampler_with_ten_billion_samples_is_drawn_lazily_and_can_resume(start):
    """A ``WeightedRandomSampler`` of the same length is rejected."""

    def batches(size, first=0):
        run = start(DataLoader(range(40), size, sampler=RandomSampler(range(40), True, 10**10)))
        run.manager.load_state_dict({"step": first, "batches_committed": first})
        return [batch.tolist() for _ in run.manager.steps(3) if step(run, batch := run.loader.take())]

    whole = batches(3000)
    assert batches(3000, first=2) == whole[2:] and set(whole[0]) == set(range(40))
    assert batches(6000)[0] == whole[0] + whole[1]
    with pytest.raises(UsageError, match="items per epoch"):
        start(DataLoader(range(40), 2, sampler=WeightedRandomSampler([1.0] * 40, 10**10)))
