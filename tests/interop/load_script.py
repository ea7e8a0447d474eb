"""Loads an export with its framework's usual call, without ProcGuard, and compares its outputs."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import peft
import torch
from safetensors.torch import load_file
from transformers import AutoModelForCausalLM, AutoTokenizer

from tests.interop.models import ADAPTERS, outputs_of

sys.modules.update({name: None for name in ["procguard", *sys.modules] if name.startswith("procguard")})
features = set(sys.argv[1:])
if features & ADAPTERS.keys():
    base = AutoModelForCausalLM.from_pretrained("base")
    if "resized" in features:
        base.resize_token_embeddings(22)
    model = peft.PeftModel.from_pretrained(base, "exported")
    if Path("names.json").exists():
        differing = load_file("exported/adapter_model.safetensors").keys() ^ json.loads(
            Path("names.json").read_text()
        )
        assert not differing, differing
    if "two" in features:
        assert not model.load_adapter("exported/other", "other").missing_keys
else:
    model, problems = AutoModelForCausalLM.from_pretrained("exported", output_loading_info=True)
    assert not any(problems.values()), problems
    if "converted" in features:
        assert load_file("exported/model.safetensors").keys() == load_file("base/model.safetensors").keys()
    assert model.config.architectures == [type(model).__name__]
    assert (model.get_input_embeddings().weight is model.get_output_embeddings().weight) == (
        "tied" in features
    )
torch.testing.assert_close(outputs_of(model), torch.load("outputs-0.pt"))
if "tokenizer" in features:
    assert AutoTokenizer.from_pretrained("exported").encode("word") == [1]
