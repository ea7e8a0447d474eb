"""The PyTorch API for training loops: Manager futures, the optimizer wrapper and ``DistributedSampler``.

The Manager coordinates each step among the replicas. A step commits if the replicas apply its update, and is
discarded otherwise. The ``replica_set`` fixture runs two replicas in the test process.
"""

from __future__ import annotations

import io
import subprocess
import sys
from concurrent.futures import Future
from pathlib import Path
from typing import Any

import pytest

from procguard.client.healing import stream as state_stream
from procguard.client.step.replica import Replica
from procguard.errors import UsageError

torch = pytest.importorskip("torch", reason="PyTorch is not installed: pip install '.[torch]'")

from torch.distributed import ReduceOp  # noqa: E402

from procguard.adapters.torch import (  # noqa: E402
    DistributedSampler,
    Optimizer,
    OptimizerWrapper,
)
from tests.harness.waiting import DEADLINE_S  # noqa: E402
from tests.replicas import ReplicaSet  # noqa: E402

# --- Manager collectives and futures ---


def test_allreduce_returns_a_torch_future_that_can_be_chained(replica_set: ReplicaSet) -> None:
    def step(rank: int, replica: Replica) -> Any:
        replica.start_quorum()
        mine = torch.full((2,), float(rank))
        future = replica.allreduce(mine, ReduceOp.AVG).get_future()
        assert isinstance(future, torch.futures.Future)
        doubled = future.then(lambda done: done.value() * 2)
        (gathered,) = torch.futures.collect_all([doubled]).wait()
        assert future.wait() is mine
        return gathered.value().tolist(), mine.tolist(), replica.should_commit()

    replica_set.gather()
    assert replica_set.run_on_all(step) == [([1.0, 1.0], [0.5, 0.5], True)] * 2


def test_allreduce_accepts_torch_reduce_ops_and_parameters(replica_set: ReplicaSet) -> None:
    def step(rank: int, replica: Replica) -> Any:
        replica.start_quorum()
        weight = torch.nn.Parameter(torch.full((2,), float(rank)))
        counts = torch.tensor([rank, 10])
        works = [replica.allreduce([weight], ReduceOp.MAX), replica.allreduce(counts, "sum")]
        assert all(work.wait() for work in works)
        return weight.detach().tolist(), counts.tolist(), replica.should_commit()

    replica_set.gather()
    assert replica_set.run_on_all(step) == [([1.0, 1.0], [1, 20], True)] * 2


def test_a_failed_allreduce_leaves_the_tensor_unchanged_and_discards_the_step_without_raising(
    replica_set: ReplicaSet,
) -> None:
    replica_set.gather()
    replica_set.run_on_all(lambda rank, replica: (replica.start_quorum(), replica.wait_quorum()))
    survivor = replica_set.replicas[0]
    mine = torch.ones(2)
    work = survivor.allreduce(mine)
    replica_set.groups[1].shutdown()
    assert work.wait() and work.get_future().wait() is mine
    assert mine.tolist() == [1, 1] and survivor.errored() is not None
    later = survivor.allreduce(mine).get_future()
    assert isinstance(later, torch.futures.Future) and later.wait() is mine
    assert not survivor.should_commit()


def test_wrap_future_keeps_the_future_type_and_replaces_an_exception_with_the_default_value(
    replica_set: ReplicaSet,
) -> None:
    """Covers torch and ``concurrent.futures`` futures. An exception also discards the step."""
    replica_set.gather()
    replica_set.run_on_all(lambda rank, replica: (replica.start_quorum(), replica.wait_quorum()))
    replica = replica_set.replicas[0]
    good: Any = torch.futures.Future()
    wrapped = replica.wrap_future(good, torch.zeros(1))
    assert isinstance(wrapped, torch.futures.Future)
    good.set_result(torch.ones(1))
    assert wrapped.wait().item() == 1
    plain: Future[int] = Future()
    assert isinstance(replica.wrap_future(plain, 3), Future)
    plain.set_result(4)
    assert replica.errored() is None
    bad: Any = torch.futures.Future()
    defaulted = replica.wrap_future(bad, "the default")
    bad.set_exception(ValueError("user error"))
    assert defaulted.wait() == "the default"
    assert "user error" in str(replica.errored())
    assert not replica.should_commit()


# --- Optimizer ---


class ScriptedManager:
    """A fake Manager that returns scripted commit decisions."""

    def __init__(self, *decisions: bool) -> None:
        self.decisions = list(decisions)
        self.begun = 0
        self.parts: dict[str, tuple[Any, Any]] = {}

    def start_quorum(self) -> None:
        self.begun += 1

    def is_in_step(self) -> bool:
        return bool(self.decisions)

    def should_commit(self) -> bool:
        return self.decisions.pop(0)

    def register_state_dict_fn(self, key: str, load_state_dict: Any, state_dict: Any) -> None:
        assert key not in self.parts
        self.parts[key] = load_state_dict, state_dict


def test_zero_grad_starts_a_step_and_step_updates_the_weights_only_if_it_commits() -> None:
    """The optimizer wrapper also rejects a closure passed to ``step()``."""
    manager, weight = ScriptedManager(False, True), torch.nn.Parameter(torch.zeros(1))
    optimizer = Optimizer(manager, torch.optim.SGD([weight], lr=1.0, momentum=0.5))
    values = []
    for _ in range(2):
        optimizer.zero_grad()
        assert weight.grad is None
        weight.sum().backward()
        optimizer.step()
        values.append(weight.item())
    assert values == [0, -1] and manager.begun == 2
    with pytest.raises(UsageError, match="closure"):
        optimizer.step(lambda: 0.0)


def test_stepping_a_second_wrapped_optimizer_in_the_same_step_raises_a_usage_error() -> None:
    manager, weight = ScriptedManager(True), torch.nn.Parameter(torch.zeros(1))
    first, second = (Optimizer(manager, torch.optim.SGD([weight])) for _ in range(2))
    first.step()
    with pytest.raises(UsageError, match="step the other one yourself when"):
        second.step()


def test_the_optimizer_wrapper_supports_lr_schedulers_param_groups_and_state_dicts() -> None:
    weight = torch.nn.Parameter(torch.zeros(1))
    inner = torch.optim.SGD([weight], lr=1.0)
    optimizer = OptimizerWrapper(ScriptedManager(True, True), inner)
    assert isinstance(optimizer, torch.optim.Optimizer)
    scheduler = torch.optim.lr_scheduler.StepLR(optimizer, step_size=1, gamma=0.5)
    for _ in range(2):
        optimizer.zero_grad()
        weight.sum().backward()
        optimizer.step()
        scheduler.step()
    assert weight.item() == -1.5 and inner.param_groups[0]["lr"] == 0.25
    optimizer.add_param_group({"params": [torch.nn.Parameter(torch.zeros(1))]})
    assert len(inner.param_groups) == len(optimizer.param_groups) == 2
    optimizer.load_state_dict(optimizer.state_dict())
    assert optimizer.defaults is inner.defaults and "SGD" in repr(optimizer)


def scheduled(manager: ScriptedManager, make: Any) -> Any:
    """Return a wrapped SGD optimizer with the scheduler ``make(sgd)``."""
    weight = torch.nn.Parameter(torch.ones(1))
    sgd = torch.optim.SGD([weight], lr=1.0)
    weight.grad = torch.zeros(1)
    return Optimizer(manager, sgd, make(sgd))


def test_a_scheduler_advances_only_on_committed_steps_and_can_load_a_peers_state() -> None:
    def milestones(sgd: Any) -> Any:
        return torch.optim.lr_scheduler.MultiStepLR(sgd, [2, 3], gamma=0.5)

    source = ScriptedManager(True, False, True, False, False)
    optimizer = scheduled(source, milestones)
    rates = []
    for _ in range(5):
        optimizer.step()
        rates.append(optimizer.param_groups[0]["lr"])
    assert rates == [1.0, 1.0, 0.5, 0.5, 0.5]
    healed = ScriptedManager(True)
    late = scheduled(healed, milestones)
    late.load_state_dict(optimizer.state_dict())
    for key, (load, _) in healed.parts.items():
        load(state_stream_copy(source.parts[key][1]()))
    late.step()
    assert late.param_groups[0]["lr"] == 0.25 and late.scheduler.last_epoch == 3


def state_stream_copy(state: Any) -> Any:
    """Return the state as a healing replica receives it, after encoding and decoding."""
    stream = io.BytesIO(b"".join(state_stream.encode(state).parts()))
    length = len(stream.getvalue())
    return state_stream.decode(stream.readinto, length, length)


def test_two_schedulers_of_one_manager_register_separate_state() -> None:
    manager = ScriptedManager()
    for _ in range(2):
        scheduled(manager, lambda sgd: torch.optim.lr_scheduler.StepLR(sgd, 1))
    assert len(manager.parts) == 2


def test_the_optimizer_wrapper_rejects_reduce_lr_on_plateau_and_objects_that_are_not_schedulers() -> None:
    with pytest.raises(UsageError, match=r"ReduceLROnPlateau\.step .*'metrics'.* when optimizer\.step\(\)"):
        scheduled(ScriptedManager(), torch.optim.lr_scheduler.ReduceLROnPlateau)
    with pytest.raises(UsageError, match="scheduler is a float without step"):
        scheduled(ScriptedManager(), lambda sgd: 0.1)


# --- DistributedSampler ---


def test_sampler_shards_are_disjoint_and_cover_the_dataset(monkeypatch: pytest.MonkeyPatch) -> None:
    def share_of(replica_rank: int, group_rank: int) -> list[int]:
        sampler = DistributedSampler(range(12), replica_rank, 3, group_rank, 2, shuffle=True, seed=3)
        assert sampler.global_world_size == 6
        return list(sampler)

    shares = [share_of(replica_rank, group_rank) for replica_rank in range(3) for group_rank in range(2)]
    assert sorted(number for share in shares for number in share) == list(range(12))
    monkeypatch.setenv("RANK", "1")
    monkeypatch.setenv("WORLD_SIZE", "2")
    assert DistributedSampler(range(12), 2, 3).global_rank == 5
    wrong = {"replica_rank 3 of num_replica_groups 3": (3, 3, 0, 1), "group_rank 2 of": (0, 3, 2, 2)}
    for pattern, arguments in wrong.items():
        with pytest.raises(UsageError, match=pattern):
            DistributedSampler(range(12), *arguments)


def test_importing_the_torch_adapter_without_torch_fails_with_a_pip_install_hint(tmp_path: Path) -> None:
    program = "import sys; sys.modules['torch'] = None; import procguard.adapters.torch"
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert ended.returncode == 1
    assert "pip install '.[torch]'" in ended.stderr
