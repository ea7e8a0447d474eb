"""Checks that all replicas have the same weights at the end of training, in one small all-reduce.

Each tensor is summarized by a *sketch*: its norm and its dot products with two fixed pseudorandom vectors.
Nearly equal tensors have nearly equal sketches, so unlike a checksum, a sketch can distinguish rounding error
from real divergence. After a divergence, a second all-reduce finds the replicas at fault.

``verifier`` calls ``compare``. It raises ``ReplicasDiverged`` for a divergence, and only warns of rounding. A
replica whose script has loaded other weights since its last step is left out.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Sequence
from operator import attrgetter
from typing import Any, NamedTuple

import torch
from torch import nn

from procguard.adapters.torch import internals
from procguard.adapters.torch.model.parameter_groups import parameters_of
from procguard.adapters.torch.replicas.verification.state_difference import tolerance
from procguard.arrays.complex_views import as_real
from procguard.arrays.dtensors import local

SKETCH_BLOCK_NUMEL = 1 << 18
SNAPSHOT_NUMEL = 8
CALIBRATION_STEPS = 3
LOAD_THRESHOLD_FACTOR = 10.0
"""A change after the last step counts as a load if it is this many times the usual one between steps."""
NONFINITE_SENTINEL = 1e30
"""Stands for NaN or infinity in a sketch, because an infinite sketch means "not compared"."""
AGREEMENT_FRACTION = 0.02
"""A majority must agree within this fraction of the tolerance.

Ranks vote independently. If all replicas drift, a loose majority could outvote a different replica on each
rank, and no complete snapshot would remain.
"""


class Differences(NamedTuple):
    """The names of the parameters that have diverged, and of those that differ only by rounding."""

    errors: list[str]
    rounding: list[str]
    outvoted: tuple[int, ...] = ()
    """The replicas that differ from a strict majority, by their rank in the quorum."""


class _Change(NamedTuple):
    """How the parameters have changed outside the optimizer."""

    writes: int
    """The number of in-place writes."""
    distance: float
    """The L1 distance of the sampled values."""


class FinalWeights:
    """Compares the parameters of ``optimizers`` across replicas."""

    def __init__(self, model: nn.Module, optimizers: Sequence[Any]) -> None:
        self._names = {id(parameter): name for name, parameter in model.named_parameters()}
        self._optimizers = [getattr(optimizer, "optimizer", optimizer) for optimizer in optimizers]
        """The underlying PyTorch optimizers. Accelerate passes them in wrappers."""
        self._loads = _LoadDetector(self._optimizers)

    def close(self) -> None:
        self._loads.close()

    def compare(
        self,
        allreduce_max: Callable[[torch.Tensor], torch.Tensor | None],
        name_filter: Callable[[str], bool],
        steps: int,
        replica_rank: int,
        replicas: int,
    ) -> Differences | None:
        """Return the names that diverged and those that differ by rounding. None if the collective fails."""
        parameters = enumerate(parameters_of(*self._optimizers))
        named = {self._names.get(id(parameter), f"parameter {i}"): parameter for i, parameter in parameters}
        named = {name: parameter for name, parameter in named.items() if name_filter(name)}
        # The maximum of the sketches plus that of their negations is their spread. A replica that is not
        # compared sends -inf.
        sketches = torch.full((2, len(named), 3), -math.inf, dtype=torch.float64, device="cpu")
        if named and self._loads.is_unchanged_since_training():
            basis = _basis()
            own = torch.stack([_sketch(parameter, basis) for parameter in named.values()])
            sketches = torch.stack([own, -own])
        if (extremes := allreduce_max(sketches.clone())) is None:
            return None
        # Both have a row per parameter: the two dot products, and then the norm.
        highest, negated_lowest = extremes
        spreads = (highest + negated_lowest).amax(dim=1).tolist()
        norms = highest[:, 2].tolist()
        errors = list[str]()
        rounding = list[str]()
        for (name, parameter), spread, norm in zip(named.items(), spreads, norms, strict=True):
            if spread > 0 and spread > tolerance(parameter.dtype, steps) * norm:
                errors.append(name)
            elif spread > 0:
                rounding.append(name)
        # Two replicas that differ have no majority.
        if not errors or replicas < 3:
            return Differences(errors, rounding)
        # Each replica fills only its own row, so the maximum acts as an all-gather.
        table = sketches.new_full((replicas, len(named), 3), -math.inf)
        table[replica_rank] = sketches[0]
        gathered = allreduce_max(table)
        tolerances = [tolerance(parameter.dtype, steps) for parameter in named.values()]
        return Differences(errors, rounding, () if gathered is None else outvoted_rows(gathered, tolerances))


class _LoadDetector:
    """Detects a script that loads other weights after training, such as its best ones on the main replica.

    That replica has not diverged, and is not compared. But a loop may also change its weights after every
    ``optimizer.step()``, as by clamping them. The first steps measure that usual change.
    """

    def __init__(self, optimizers: Sequence[Any]) -> None:
        self._optimizers = optimizers
        self._sample_after_step: tuple[int, list[torch.Tensor]] | None = None
        self._sampled: list[torch.Tensor] = []
        """The first and the last parameter that the last step has trained."""
        self._hooks = [optimizer.register_step_post_hook(self._record) for optimizer in self._optimizers]
        self._hooks += [optimizer.register_step_pre_hook(self._calibrate) for optimizer in self._optimizers]
        self._usual_change = _Change(0, 0.0)
        self._calibrations = 0

    def close(self) -> None:
        for hook in self._hooks:
            hook.remove()

    def _record(self, *arguments: object) -> None:
        if torch.compiler.is_compiling():
            self._sample_after_step = None
            return
        parameters = parameters_of(*self._optimizers)
        is_trained = attrgetter("requires_grad")
        found = [next(filter(is_trained, ordered), None) for ordered in (parameters, reversed(parameters))]
        self._sampled = [parameter for parameter in found if parameter is not None]
        self._sample_after_step = self._sample(parameters)

    def _calibrate(self, *arguments: object) -> None:
        is_measurable = not torch.compiler.is_compiling() and self._sample_after_step is not None
        if is_measurable and self._calibrations < CALIBRATION_STEPS:
            self._calibrations += 1
            change = self._change_since_step()
            usual = self._usual_change
            self._usual_change = _Change(
                max(usual.writes, change.writes), max(usual.distance, change.distance)
            )

    def is_unchanged_since_training(self) -> bool:
        if self._sample_after_step is None:
            return False
        change = self._change_since_step()
        usual = self._usual_change
        # The loop's own writes have followed the last step either completely or not at all.
        has_usual_writes = change.writes in (0, usual.writes)
        # The limit is infinite if the loop changes the weights' dtype or device, which would hide a load.
        limit = LOAD_THRESHOLD_FACTOR * usual.distance
        return has_usual_writes and change.distance <= limit < math.inf

    def _change_since_step(self) -> _Change:
        """Return the change since the last optimizer step."""
        assert self._sample_after_step is not None
        version_before, before = self._sample_after_step
        version, now = self._sample(parameters_of(*self._optimizers))
        writes = version - version_before
        kinds_before = [(tensor.dtype, tensor.device, tensor.shape) for tensor in before]
        if kinds_before != [(tensor.dtype, tensor.device, tensor.shape) for tensor in now]:
            return _Change(writes, math.inf)
        moved = [(old - new).abs().nan_to_num(0.0).sum() for old, new in zip(before, now, strict=True)]
        return _Change(writes, float(sum(moved)))

    def _sample(self, parameters: Sequence[torch.Tensor]) -> tuple[int, list[torch.Tensor]]:
        """Return the sum of the version counters, and a few values, which also reveal writes to ``.data``."""
        ends = [local(parameter).detach() for parameter in self._sampled]
        values = [end.as_strided((min(SNAPSHOT_NUMEL, end.numel()),), (1,)).clone() for end in ends]
        return sum(map(internals.version_of, parameters)), values


def outvoted_rows(table: torch.Tensor, tolerances: Sequence[float]) -> tuple[int, ...]:
    """Return the replicas that differ from a strict majority, if there is one.

    ``table`` has a row of sketches per replica, which is infinite if the replica is not compared.
    """
    is_compared = table.isfinite().flatten(1).all(1)
    median = table[is_compared].median(0).values
    distances = (table - median).abs().amax(2)
    limits = table.new_tensor(tolerances) * median[:, 2]
    agrees = (distances <= AGREEMENT_FRACTION * limits).all(1)
    # Rows within half the tolerance of the median are within the tolerance of each other.
    differs = is_compared & (distances > limits / 2).any(1)
    return tuple(differs.nonzero().flatten().tolist()) if 2 * agrees.sum() > is_compared.sum() else ()


def _basis() -> torch.Tensor:
    index = torch.arange(SKETCH_BLOCK_NUMEL, dtype=torch.float64, device="cpu")
    # Irrational factors give two noise-like vectors that are equal on all replicas, without any RNG.
    phases = torch.stack([index * index * factor % 1 for factor in (0.6180339887, 0.4142135623)])
    return (math.sqrt(2) * torch.cos(2 * math.pi * phases)).float()


def _sketch(parameter: torch.Tensor, basis: torch.Tensor) -> torch.Tensor:
    """Return a parameter's two dot products and its norm. Its blocks reuse ``basis`` with varying signs."""
    values = as_real(local(parameter).detach()).flatten()
    basis = basis[:, : len(values)].to(values.device)
    total = torch.zeros(3, dtype=torch.float64, device=values.device)
    for number, narrow in enumerate(values.split(SKETCH_BLOCK_NUMEL)):
        block = narrow.float()
        # Avoid matmul, because autocast or TF32 would lower its precision.
        total[:2] += (basis[:, : len(block)] * block).sum(1) * (-1) ** number.bit_count()
        total[2] += block.square().sum()
    total[2] = total[2].sqrt()
    total = total.cpu()
    return (
        total if total.isfinite().all() else total.new_tensor([NONFINITE_SENTINEL, NONFINITE_SENTINEL, 0.0])
    )
