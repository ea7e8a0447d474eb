"""Plans the directory that ``PeftModel.from_pretrained`` loads.

In a live model, an adapter's weights have its name in their keys. In a file they must not, or peft ignores
them. Tests compare these rules with peft's own ``get_peft_model_state_dict``. A training job cannot call that
function unnoticed, because it may start collectives, run modules and contact the Hub.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from typing import Any

from procguard.errors import UsageError
from procguard.snapshots.export.description import PeftModel
from procguard.snapshots.export.model import StoredModel
from procguard.snapshots.export.plan import Export
from procguard.snapshots.export.tensors import Tensor

DEFAULT_ADAPTER = "default"
WRAPPER_PREFIX = "base_model.model."
_PROMPT_NAMES = {
    "prompt_encoder.embedding.weight": "prompt_embeddings",
    "prompt_encoder.prefix_task_cols": "prefix_task_cols",
    "prompt_encoder.prefix_task_rows": "prefix_task_rows",
}
_REBUILT = re.compile(r".*\.ranknum|.*\..*\.(vera_[AB]|vblora_vector_bank)")
"""peft computes these when it loads an adapter, or takes them from one copy that all layers share."""
_UNSUPPORTED_TYPES = ("ADAPTION_PROMPT", "SHIRA", "XLORA")
"""The files of these methods are not a selection from the model's state dict."""


def plan_peft(model: StoredModel, config: dict[str, Any] | None) -> Export:
    """Plan the directory. ``config`` replaces the recorded configuration of the first adapter."""
    recorded = model.description.peft if model.description else None
    if config is None and recorded is None:
        raise model.missing_config_error("peft", "the adapter's adapter_config.json")
    recorded = recorded or _assumed_model(model)
    adapters = dict(recorded.adapters)
    if config is not None:
        if "peft_type" not in config:
            raise UsageError("the --config file has no peft_type; pass the adapter's adapter_config.json")
        adapters[next(iter(adapters))] = config
    export = Export()
    export.warn_of_weights_outside(model, recorded.prefix)
    tensors = model.tensors_under(recorded.prefix)
    if model.description is not None:  # the script may have unfrozen weights after it was described
        recorded.base_weights += [name for name, tensor in tensors.items() if _is_unfrozen(tensor)]
    for adapter, settings in adapters.items():
        weights = _weights_of(adapter, settings, recorded, tensors)
        directory = "" if adapter == DEFAULT_ADAPTER or len(adapters) == 1 else f"{adapter}/"
        export.add_safetensors(f"{directory}adapter_model.safetensors", weights, model.step)
        export.add_json(f"{directory}adapter_config.json", _for_loading(settings))
    return export


def adapter_of(name: str, adapters: Collection[str]) -> str | None:
    """Return the adapter that a weight belongs to, or None for one of the base model."""
    return next((word for word in reversed(name.split(".")) if word in adapters), None)


def _is_unfrozen(tensor: Tensor) -> bool:
    """Return whether a weight needed gradients. The flat shards of ZeRO 3 and FSDP1 do not record that."""
    return tensor.flat_start is None and not all(chunk.is_frozen for _, chunk in tensor.chunks)


def _assumed_model(model: StoredModel) -> PeftModel:
    """Describe the usual model, for a checkpoint that has no description."""
    prefixes = [key.partition("base_model.")[0] for key in model.tensors if "base_model." in key]
    return PeftModel({DEFAULT_ADAPTER: {}}, min(prefixes, default=""), is_injected=not prefixes)


def _weights_of(
    adapter: str, settings: dict[str, Any], model: PeftModel, tensors: dict[str, Tensor]
) -> dict[str, Tensor]:
    weights = {
        _stored_name(name, adapter): tensor
        for name, tensor in tensors.items()
        if adapter_of(name, model.adapters) == adapter
    }
    weights = _without_rebuilt(weights)
    kind = settings.get("peft_type")
    if kind in _UNSUPPORTED_TYPES or any(name.startswith("prompt_encoder.") for name in weights):
        raise UsageError(
            f"only peft can compute the file of this {kind} adapter; export without --format, pass that to "
            "the model's load_state_dict(), and call save_pretrained()"
        )
    if not weights:
        raise UsageError(f"the model has no weights of an adapter named {adapter!r}; choose another --format")
    trains_biases = settings.get("bias", "none") != "none"
    # Add the weights outside of the adapter that training may have changed. ``original_module`` is peft's
    # untrained copy of a module in ``modules_to_save``.
    base_weights = set(model.base_weights)
    for name, tensor in tensors.items():
        may_differ = name in base_weights or (trains_biases and name.endswith(".bias"))
        if may_differ and adapter_of(name, model.adapters) is None and ".original_module." not in name:
            weights.setdefault(name, tensor)
    # An *injected* adapter has no ``PeftModel`` around it, so its names lack the prefix that peft expects.
    prefix = WRAPPER_PREFIX if model.is_injected else ""
    return {prefix + name: tensor for name, tensor in weights.items()}


def _without_rebuilt(weights: dict[str, Tensor]) -> dict[str, Tensor]:
    """Drop the weights in ``_REBUILT``, and the copies of trainable tokens that tied embeddings share."""
    tokens = [name for name in weights if name.endswith(".token_adapter.trainable_tokens_delta")]
    tied = [name for name in tokens[1:] if weights[name].content == weights[tokens[0]].content]
    return {
        name: tensor for name, tensor in weights.items() if not (name in tied or _REBUILT.fullmatch(name))
    }


def _stored_name(name: str, adapter: str) -> str:
    before, _, after = f"{name}.".rpartition(f".{adapter}.")
    if before.endswith(".lora_magnitude_vector"):
        return before
    stored = f"{before.removesuffix('.modules_to_save')}.{after}".removesuffix(".")
    return _PROMPT_NAMES.get(stored, stored)


def _for_loading(settings: dict[str, Any]) -> dict[str, Any]:
    """Turn off the options with which peft would expect compressed weights."""
    changes: dict[str, Any] = {"inference_mode": True}
    if settings.get("peft_type") == "ADALORA":
        changes["rank_pattern"] = None
    if settings.get("save_only_topk_weights"):
        changes["save_only_topk_weights"] = False
    return settings | changes
