"""Plans the directory that ``from_pretrained`` of Transformers loads.

An ``Export`` lists the files to write. The checkpoint's ``Description`` has what training recorded about the
model: its configuration, its tied weights, and the ``prefix`` of its keys if it is a submodule.
"""

from __future__ import annotations

from collections import Counter
from typing import Any

from procguard.errors import UsageError
from procguard.snapshots.export.conversion import CannotConvert, Conversion, convert
from procguard.snapshots.export.description import Description, TransformersModel
from procguard.snapshots.export.model import StoredModel
from procguard.snapshots.export.peft import WRAPPER_PREFIX
from procguard.snapshots.export.plan import Export
from procguard.snapshots.export.tensors import Tensor
from procguard.system.text import join_names

SHARD_BYTES = 5 * 10**9
_MODEL_DTYPES = ("float16", "bfloat16", "float32", "float64")


def plan_transformers(model: StoredModel, config: dict[str, Any] | None) -> Export:
    """Plan the directory. ``config`` replaces the recorded ``config.json``."""
    description = model.description or Description()
    if description.peft or any(
        key.startswith(WRAPPER_PREFIX) and ".base_layer." in key for key in model.tensors
    ):
        raise UsageError(
            "the job trained a peft adapter, which this format cannot hold; pass --format peft. For a merged "
            "model, load that export and call merge_and_unload()"
        )
    if config is None and description.transformers is None:
        raise model.missing_config_error("transformers", "the model's config.json")
    if config is not None and "model_type" not in config:
        raise UsageError("the --config file has no model_type; pass the model's config.json")
    recorded = description.transformers or TransformersModel({})
    export = Export(skipped=sorted(key for key in model.other_values if key.startswith(recorded.prefix)))
    if weights := [key for key in export.skipped if not key.endswith("_extra_state")]:
        raise UsageError(
            f"{join_names(weights)} are not plain tensors; resume the job, and call save_pretrained() in it"
        )
    export.warn_of_weights_outside(model, recorded.prefix)
    tensors = model.tensors_under(recorded.prefix)
    # With the recorded configuration, ``from_pretrained`` ties these weights again. Another one may not.
    if config is None:
        tensors = {name: tensor for name, tensor in tensors.items() if name not in recorded.tied}
    try:
        tensors = convert(tensors, _conversions(model))
    except CannotConvert as reason:
        export.warnings.append(
            f"the weights keep the names and layout of the live model, because {reason}. For some "
            "architectures, these differ from the ones that other tools expect. To convert them, load the "
            "export's weights into the original model, and call save_pretrained()."
        )
    _add_weights(export, tensors, model.step)
    if recorded.generation_config is not None:
        export.add_json("generation_config.json", recorded.generation_config)
    export.add_json("config.json", _with_dtype(config or recorded.config, tensors))
    return export


def _conversions(model: StoredModel) -> list[Conversion]:
    conversions = []
    for description in filter(None, model.stage_descriptions):
        if problem := description.problems.get("conversion"):
            raise CannotConvert(f"the job could not record their conversion ({problem})")
        if description.conversion is not None:
            conversions.append(Conversion.unpack(description.conversion))
    if not conversions:
        raise CannotConvert("the checkpoint does not record their conversion, as in earlier releases")
    return conversions


def _with_dtype(config: dict[str, Any], tensors: dict[str, Tensor]) -> dict[str, Any]:
    """Set the dtype to which ``from_pretrained`` converts the weights. Training may have changed it."""
    sizes = Counter[str]()
    for tensor in tensors.values():
        if tensor.dtype in _MODEL_DTYPES:
            sizes[tensor.dtype] += tensor.length
    names = config.keys() & {"dtype", "torch_dtype"}
    return config | {name: dtype for dtype, _ in sizes.most_common(1) for name in names}


def _add_weights(export: Export, tensors: dict[str, Tensor], step: int) -> None:
    shards: list[dict[str, Tensor]] = [{}]
    size = 0
    for name, tensor in tensors.items():
        if size and size + tensor.length > SHARD_BYTES:
            shards.append({})
            size = 0
        shards[-1][name] = tensor
        size += tensor.length
    if len(shards) == 1:
        export.add_safetensors("model.safetensors", tensors, step)
        return
    weight_map: dict[str, str] = {}
    for number, shard in enumerate(shards, 1):
        file = f"model-{number:05d}-of-{len(shards):05d}.safetensors"
        export.add_safetensors(file, shard, step)
        weight_map |= dict.fromkeys(shard, file)
    metadata = {"total_size": sum(tensor.length for tensor in tensors.values())}
    export.add_json("model.safetensors.index.json", {"metadata": metadata, "weight_map": weight_map})
