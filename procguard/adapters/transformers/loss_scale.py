"""Makes a step's gradient independent of how its micro-batches are divided among the live replicas.

``Trainer`` leaves it to the model to divide by ``num_items_in_batch``, and many models and subclasses ignore
that argument. So a replica's share cannot be expressed in it, and has to scale the loss itself.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

from procguard.adapters.patching import replaced
from procguard.adapters.torch import MicroBatches, TrainingManager


def job_divisor(tokens: Any, manager: TrainingManager, fixed: MicroBatches | None, ranks: int) -> Any:
    """Return the loss divisor that gives all tokens of the job the same weight. This is a collective.

    Args:
        tokens: the step's tokens, summed over the ``ranks`` of this replica.
        fixed: the step's batches, if the global batch is fixed.
    """
    divisor = tokens.float()
    if fixed is None:
        manager.allreduce(divisor).wait()  # the mean over the replicas
    else:
        # ``loss_divisor`` counts per rank. Trainer needs a total, since it multiplies the loss by ``ranks``.
        divisor.fill_(fixed.loss_divisor(divisor / ranks) * ranks)
    return divisor


def lane_divisors(batches: list[Any], lanes: list[int], count: Callable[[list[Any]], Any]) -> list[Any]:
    """Return the loss divisor of each batch, if each rank of torchrun divides by its own token count.

    ``lanes`` has, for each batch, the replica that trains on it if all are alive. Two lanes with 300 and 500
    tokens get the divisors 600 and 1,000, so that the losses add up to the mean of the lanes' own means.
    """
    by_lane: dict[int, list[Any]] = {}
    for lane, batch in zip(lanes, batches, strict=True):
        by_lane.setdefault(lane, []).append(batch)
    divisors = {lane: count(of_lane) * len(by_lane) for lane, of_lane in by_lane.items()}
    return [divisors[lane] for lane in lanes]


@contextmanager
def scaled_loss(accelerator: Any, factor: float, replicas: int) -> Iterator[None]:
    """Multiply each loss by ``factor``, and let ``num_processes`` count the ranks of ``replicas`` replicas.

    ``ProcGuardTrainer`` shows the model the counts that it would get under torchrun with all replicas alive.
    ``factor`` makes up for the real ones: it is 1/2 while this replica does the work of two.

    Accelerate's collectives take their size from ``PartialState``, which does not change.
    """
    original = accelerator.backward
    state = accelerator.state

    def scaled_backward(loss: Any, *args: Any, **kwargs: Any) -> Any:
        return original(loss * factor, *args, **kwargs)

    with (
        replaced(vars(accelerator), {"backward": scaled_backward}),
        replaced(vars(state), {"num_processes": state.num_processes * replicas}),
    ):
        yield
