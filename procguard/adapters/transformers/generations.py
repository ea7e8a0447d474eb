"""Keeps the samples that TRL's trainers generate with their prompts, when lanes move between replicas.

A trainer such as ``GRPOTrainer`` generates completions once, buffers them, and trains on them for several
micro-batches. A *lane* is the data that one of the launched replicas has under torchrun, and a *share* is one
micro-batch of a lane. When a replica fails, another trains on its lane too.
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
            # ``number`` counts the lane's micro-batches. One generation serves ``repeats`` consecutive ones.
            number = epoch * self._order.batches_per_epoch + index
            key = share % layout.lanes, number // layout.repeats
            if share in self._inputs:
                inputs[share] = self._inputs[share]
            else:
                inputs[share], self._buffers[key] = self._trainer.generate_inputs(
                    batch, number, self._buffers.get(key)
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
        self._buffers = {(lane, number): send_to_device(batch, device) for lane, number, batch in buffers}

    def _with_job_tokens(self, inputs: dict[int, dict[str, Any]]) -> list[dict[str, Any]]:
        """Replace each lane's token count, which normalizes the loss, with the mean over all lanes."""
        if not all(TOKENS in batch for batch in inputs.values()):
            return [dict(batch) for batch in inputs.values()]
        layout = self._order.layout
        # A part is a micro-batch's index within the step. Row 0 sums the tokens, and row 1 counts the lanes.
        parts = [share // layout.lanes % layout.accumulation for share in inputs]
        sums = torch.zeros(2, layout.accumulation, device=self._trainer.args.device)
        if self._schedule.contributes:
            for part, batch in zip(parts, inputs.values(), strict=True):
                sums[0, part] += batch[TOKENS]
                sums[1, part] += 1
        self._trainer.manager.allreduce(sums, "sum").wait()
        means = sums[0] / sums[1].clamp(min=1)
        return [batch | {TOKENS: means[part]} for part, batch in zip(parts, inputs.values(), strict=True)]
