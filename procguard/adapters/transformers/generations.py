"""Keeps the samples that TRL's trainers generate with their prompts, when lanes move between replicas.

A trainer such as ``GRPOTrainer`` generates completions once, buffers them, and trains on them for several
micro-batches. A *lane* is the data that one of the launched replicas has under torchrun, and a *share* is one
micro-batch of a lane. When a replica fails, another trains on its lane too.

With two lanes, lane 0 has shares 0, 2, 4 and so on. If ``repeats`` is 2, shares 0 and 2 train on that lane's
generation 0, and shares 4 and 6 on its generation 1.
"""

from __future__ import annotations

from typing import Any

import torch
from accelerate.utils import send_to_device

from procguard.adapters.torch.replicas.data.batch_schedule import BatchSchedule
from procguard.adapters.transformers.sample_order import TorchrunOrder
from procguard.client.healing.stream import encode
from procguard.errors import UnsupportedState

TOKENS = "num_items_in_batch"


class Generations:
    """Gives each lane (see ``sample_order``) its own buffer, where the trainer has only one.

    A replica that has no buffer for a lane generates again from the same prompts, as TRL does after a resume.
    """

    def __init__(self, trainer: Any, order: TorchrunOrder, schedule: BatchSchedule) -> None:
        self._trainer = trainer
        self._order = order
        self._schedule = schedule
        self._buffers: dict[tuple[int, int], Any] = {}
        """By lane and number of the generation."""
        self._inputs: dict[int, dict[str, Any]] = {}
        """By share. A retried step does not generate again."""

    def inputs(self, batches: list[Any]) -> list[dict[str, Any]]:
        """Return the model inputs for all of the step's batches. This is a collective."""
        layout = self._order.layout
        shares = [place.share for place in self._schedule.step_places]
        buffers = {}
        inputs = {}
        for share, batch in zip(shares, batches, strict=True):
            epoch, index = self._order.locate(share)
            micro_batch = epoch * self._order.batches_per_epoch + index
            generation = micro_batch // layout.repeats
            key = layout.lane_of(share), generation
            if share in self._inputs:
                inputs[share] = self._inputs[share]
            else:
                inputs[share], self._buffers[key] = self._trainer.generate_inputs(
                    batch, micro_batch, self._buffers.get(key)
                )
            buffers[key] = self._buffers[key]
        # Keep only what this step has used.
        self._buffers = buffers
        self._inputs = inputs
        return self._with_job_tokens(inputs)

    def serialized(self) -> list[Any]:
        """Return the buffers for a replica that heals from this one, and may take over some of its lanes."""
        buffers = [[*key, buffer] for key, buffer in self._buffers.items()]
        try:
            encode(buffers)
        except UnsupportedState:  # such as images
            return []
        return buffers

    def load(self, buffers: list[Any]) -> None:
        device = self._trainer.args.device
        self._inputs = {}
        self._buffers = {
            (lane, generation): send_to_device(buffer, device) for lane, generation, buffer in buffers
        }

    def _with_job_tokens(self, inputs: dict[int, dict[str, Any]]) -> list[dict[str, Any]]:
        """Replace each lane's token count, which normalizes the loss, with the mean over all lanes."""
        if not all(TOKENS in batch for batch in inputs.values()):
            return [dict(batch) for batch in inputs.values()]
        layout = self._order.layout
        # Each micro-batch of the step has a column. Row 0 sums the tokens, and row 1 counts the lanes.
        columns = [layout.micro_batch_of(share) for share in inputs]
        sums = torch.zeros(2, layout.accumulation, device=self._trainer.args.device)
        if self._schedule.contributes:  # otherwise, its batch is a placeholder whose gradients are ignored
            for column, batch in zip(columns, inputs.values(), strict=True):
                sums[0, column] += batch[TOKENS]
                sums[1, column] += 1
        self._trainer.manager.allreduce(sums, "sum").wait()
        means = sums[0] / sums[1].clamp(min=1)
        return [
            batch | {TOKENS: means[column]} for column, batch in zip(columns, inputs.values(), strict=True)
        ]
