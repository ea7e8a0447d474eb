"""Finds the tensors and the description of a checkpoint's model.

A checkpoint has one *part* per rank. In its ``skeleton``, a ``TensorNode`` stands for each tensor, whose
*chunks* (slices) may be in any part. The *engines* ZeRO 3 and FSDP1 save only flat shards, so the job's
``Description`` records where each weight lies in them.
"""

from __future__ import annotations

import json
from math import prod
from typing import Any

import msgspec

from procguard.errors import UsageError
from procguard.snapshots.export.description import DESCRIPTION_KEY, Description, FlatSlice
from procguard.snapshots.export.tensors import Tensor
from procguard.snapshots.format import Damaged, TensorNode, chunks_by_tensor, skeleton
from procguard.snapshots.inspection import StoredCheckpoint
from procguard.snapshots.state_keys import ENGINE_KEY
from procguard.system.decoding import resolved


class StoredModel:
    """The model of a checkpoint.

    Args:
        rank: take the model as this rank had it. By default, pipeline stages are merged, and values that
            differ between data-parallel ranks are those of the lowest rank.

    Attributes:
        state: the whole saved state of that rank, with placeholders for tensors.
        description: None if an earlier release wrote the checkpoint.
        stage_descriptions: the description of each pipeline stage, or else only ``description``.
        other_values: the entries of the state dict that are not tensors.
    """

    def __init__(self, checkpoint: StoredCheckpoint, rank: int | None = None) -> None:
        self.checkpoint = checkpoint
        self.step = checkpoint.step
        self._chunks = chunks_by_tensor(checkpoint.parts)
        self.tensors: dict[str, Tensor] = {}
        self.other_values: dict[str, Any] = {}
        if not (parts := [part for part in checkpoint.parts if rank in (None, part.rank)]):
            raise UsageError(
                f"the checkpoint has no rank {rank}; pass a --rank from {checkpoint.parts[0].rank} to "
                f"{checkpoint.parts[-1].rank}"
            )
        self.state = skeleton(parts[0])
        self.description = _description_in(self.state)
        self.stage_descriptions = [self.description]
        if _engine_shards(self.state):
            self._add_flat_tensors()
            return
        # Unless the ranks are pipeline stages, the first part names all weights.
        is_one_model = parts[0].is_symmetric or ENGINE_KEY in self.state.get("state", ())
        for part in parts[:1] if is_one_model else parts:
            state = skeleton(part)
            if (description := _description_in(state)) not in self.stage_descriptions:
                self.stage_descriptions.append(description)
            for key, node in state["model"].items():
                self._add(key, node)

    def tensor_at(self, node: TensorNode, name: str) -> Tensor:
        chunks = self._chunks.get((node.key, node.group), [])
        if sum(prod(chunk.sizes) for _, chunk in chunks) != prod(node.shape):
            raise Damaged(f"part of {name!r} is missing")
        return Tensor(name, node.dtype, node.shape, chunks)

    def tensors_under(self, prefix: str) -> dict[str, Tensor]:
        """Return a submodule's tensors, by their names within it."""
        return {
            key.removeprefix(prefix): tensor for key, tensor in self.tensors.items() if key.startswith(prefix)
        }

    def missing_config_error(self, format_name: str, file: str) -> UsageError:
        """Return the error for a format whose configuration is not recorded. ``file`` would provide it."""
        fix = f"pass --config with {file}"
        if self.description is None:
            return UsageError(f"an earlier release wrote this checkpoint, without its configuration; {fix}")
        if problem := self.description.problems.get(format_name):
            return UsageError(f"the job could not record its model's configuration ({problem}); {fix}")
        fitting = [name for name in ("peft", "lightning", "transformers") if getattr(self.description, name)]
        other = f"pass --format {fitting[0]}" if fitting else "omit --format"
        return UsageError(f"the job did not train a {format_name} model; {other}, or {fix}")

    def _add(self, key: str, node: Any) -> None:
        if not isinstance(node, TensorNode):
            self.other_values[key] = node
            return
        tensor = self.tensor_at(node, key)
        if self.tensors.setdefault(key, tensor).content != tensor.content:
            raise UsageError(
                f"the ranks hold different models that both have {key!r}; export each with --rank"
            )

    def _add_flat_tensors(self) -> None:
        description = self.description or Description()
        if not description.flat:
            reason = description.problems.get("flat", "an earlier release wrote it")
            raise UsageError(
                f"the checkpoint does not record how DeepSpeed or FSDP1 has sharded the model ({reason}); "
                "resume the job for a step, and export its next checkpoint"
            )
        shards = {part.rank: _engine_shards(skeleton(part)) for part in self.checkpoint.parts}
        for key, place in description.flat.items():
            try:
                nodes = [shards[rank][place.source] for rank in description.groups[place.group]]
            except LookupError:
                raise Damaged(f"part of {key!r} is missing") from None
            self.tensors[key] = self._flat_tensor(key, place, nodes)

    def _flat_tensor(self, key: str, place: FlatSlice, nodes: list[TensorNode]) -> Tensor:
        if sum(prod(node.shape) for node in nodes) < place.start + prod(place.shape):
            raise Damaged(f"part of {key!r} is missing")
        chunks = [chunk for node in nodes for chunk in self.tensor_at(node, key).chunks]
        return Tensor(key, nodes[0].dtype, place.shape, chunks, flat_start=place.start)


def _engine_shards(state: dict[str, Any]) -> dict[str, TensorNode]:
    return dict(state.get("state", {}).get(ENGINE_KEY, {}).get("module", {}))


def _description_in(state: dict[str, Any]) -> Description | None:
    if DESCRIPTION_KEY not in state:
        return None
    try:
        # A configuration may hold an infinity, which only Python's own JSON supports.
        return msgspec.convert(json.loads(state[DESCRIPTION_KEY]), resolved(Description))
    except (TypeError, ValueError, msgspec.ValidationError) as error:
        raise Damaged(f"the model's description is malformed: {error}") from None
