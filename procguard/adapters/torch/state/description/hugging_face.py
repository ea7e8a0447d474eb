"""Records what ``save_pretrained`` of Transformers and peft would write, except the weights' values.

The record is saved with the job, so that ``procguard checkpoints export`` needs no live model.
"""

from __future__ import annotations

import json
import re
import sys
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any

from procguard.adapters.tested_versions import minor_release
from procguard.adapters.torch.state.description.live_model import LiveModel, Weight, is_instance
from procguard.adapters.torch.state.description.tracing import StateDict, trace_conversion
from procguard.snapshots.export.description import PeftModel, TransformersModel
from procguard.snapshots.export.peft import adapter_of

RUNNING_STATISTICS = (".running_mean", ".running_var")
"""Training changes these even in a frozen model."""


def describe_transformers(model: LiveModel) -> TransformersModel | None:
    if (found := model.trained_module(_is_transformers_model)) is None:
        return None
    module = found.module
    config = json.loads(module.config.to_json_string())
    config["architectures"] = [_class_of(module).__name__]
    generation = getattr(module, "generation_config", None)
    return TransformersModel(
        config,
        found.prefix,
        None if generation is None else json.loads(generation.to_json_string()),
        _tied_names(module, model.weights_under(found.prefix)),
    )


def _tied_names(module: Any, weights: dict[str, Weight]) -> list[str]:
    """Return the weights that an export leaves out, because ``from_pretrained`` ties them to another."""
    if _is_transformers_4():  # it lists the copies, but not their sources
        is_tied = module.config.get_text_config(decoder=True).tie_word_embeddings
        copies = [name for name in module._tied_weights_keys or () if is_tied and name in weights]
        sources = [weight for name, weight in weights.items() if name not in copies]
        return [name for name in copies if weights[name] in sources]
    pairs = getattr(module, "all_tied_weights_keys", None) or {}
    return [
        name
        for name, source in pairs.items()
        if source not in pairs and weights.get(name) == weights.get(source)
    ]


def describe_conversion(model: LiveModel) -> bytes:
    """Return the packed ``Conversion`` of the model that ``describe_transformers`` has found."""
    found = model.trained_module(_is_transformers_model)
    assert found is not None
    shapes = {name: weight.shape for name, weight in model.weights_under(found.prefix).items()}
    return trace_conversion(partial(_as_saved, found.module), shapes).pack()


def _as_saved(module: Any, weights: StateDict) -> StateDict:
    modeling = sys.modules["transformers.modeling_utils"]
    for name in getattr(module, "_keys_to_ignore_on_save", None) or ():
        weights.pop(name, None)
    if not _is_transformers_4():
        return dict(modeling.revert_weight_conversion(module, weights))
    # Transformers 4 only renames, and only the vision-language models that it lists.
    ancestry = " ".join(kind.__name__.lower() for kind in type(module).__mro__)
    if not any(family in ancestry for family in getattr(modeling, "VLMS", ())):
        return weights
    renamings = module._checkpoint_conversion_mapping
    return {_published_name(name, renamings): tensor for name, tensor in weights.items()}


def _published_name(name: str, renamings: dict[str, str]) -> str:
    """Undo the first of ``renamings`` that fits. Each maps a pattern for published names to a live prefix."""
    for pattern, live in renamings.items():
        if re.search(live, name):
            literal = re.sub(r"^\^|\(.*\)", "", pattern)  # without its anchor and its lookahead
            return re.sub(live, literal, name)
    return name


def _is_transformers_4() -> bool:
    return minor_release(sys.modules["transformers"].__version__) < (5, 0)


def describe_peft(model: LiveModel) -> PeftModel | None:
    found = model.trained_module(
        lambda module: _is_peft_model(module) or bool(vars(module).get("peft_config"))
    )
    if found is None:
        return None
    # An *injected* adapter was added to the model itself, without a ``PeftModel`` around it.
    is_injected = not _is_peft_model(found.module)
    base = found.module if is_injected else found.module.get_base_model()
    adapters = {name: _adapter_config(config, base) for name, config in found.module.peft_config.items()}
    if is_injected and all(adapter_of(name, adapters) is None for name in model.weights_under(found.prefix)):
        return None  # in peft 0.17, ``merge_and_unload`` leaves the configuration behind
    embeddings = [base.get_input_embeddings(), base.get_output_embeddings()] if _is_resized(base) else []
    resized = tuple(
        layer.prefix.removeprefix(found.prefix) for layer in model.modules(embeddings.__contains__)
    )
    # These may differ from the base model's files, so an export has to store them with the adapter.
    base_weights = [
        name
        for name, weight in model.weights_under(found.prefix).items()
        if weight.is_trained or name.endswith(RUNNING_STATISTICS) or name.startswith(resized)
        if adapter_of(name, adapters) is None
    ]
    return PeftModel(adapters, found.prefix, is_injected, base_weights)


def _adapter_config(config: Any, base: Any) -> dict[str, Any]:
    values: dict[str, Any] = json.loads(json.dumps(config.to_dict(), default=sorted))  # it has sets
    if values.get("base_model_name_or_path") is None:
        values["base_model_name_or_path"] = vars(base).get("name_or_path") or None
    if values.get("task_type") is None:  # AutoPeftModel then needs the class
        kind = _class_of(base)
        values["auto_mapping"] = {"base_model_class": kind.__name__, "parent_library": kind.__module__}
    return values


def _is_resized(base: Any) -> bool:
    """Return whether the vocabulary differs from that of the base model's local or cached files."""
    if not (_is_transformers_model(base) and base.name_or_path):
        return False
    with suppress(OSError, ValueError, TypeError):  # there is no such file
        path = Path(base.name_or_path, "config.json")
        if not path.exists():
            path = Path(sys.modules["huggingface_hub"].try_to_load_from_cache(base.name_or_path, path.name))
        stored = json.loads(path.read_bytes())
        size = getattr(base.config.get_text_config(), "vocab_size", None)
        return bool((stored.get("text_config") or stored).get("vocab_size", size) != size)
    return False


def _class_of(module: Any) -> type:
    """Return a module's class, without the subclass that FSDP2 has given it."""
    return next(kind for kind in type(module).__mro__ if not kind.__module__.startswith("torch.distributed"))


def _is_transformers_model(module: Any) -> bool:
    return is_instance(module, "transformers.modeling_utils", "PreTrainedModel")


def _is_peft_model(module: Any) -> bool:
    return is_instance(module, "peft.peft_model", "PeftModel")
