"""Compares the exports of small models with the files of ``save_pretrained``. Each argument names one."""

from __future__ import annotations

import copy
import sys
from pathlib import Path

import torch
import transformers
from safetensors.torch import load_file

from procguard import Checkpointer
from tests.cli.test_checkpoints import run

LAYERS = {"hidden_size": 16, "intermediate_size": 20, "num_hidden_layers": 2, "num_attention_heads": 2}
TEXT = LAYERS | {"vocab_size": 19, "num_key_value_heads": 2, "head_dim": 8}
EXPERTS = TEXT | {"num_experts": 11, "moe_intermediate_size": 6}
VISION = LAYERS | {"image_size": 16, "patch_size": 4}
QWEN_VISION = {"depth": 1, "hidden_size": 16, "intermediate_size": 20, "num_heads": 2, "out_hidden_size": 16}
ARCHITECTURES = {
    "tied": ("LlamaForCausalLM", TEXT | {"tie_word_embeddings": True}),
    "mixtral": ("MixtralForCausalLM", TEXT),
    "qwen3_moe": ("Qwen3MoeForCausalLM", EXPERTS),
    "gpt_neox": ("GPTNeoXForCausalLM", TEXT),
    "vit": ("ViTForImageClassification", VISION),
    "gemma3": (
        "Gemma3ForConditionalGeneration",
        {"text_config": TEXT, "vision_config": VISION, "mm_tokens_per_image": 4},
    ),
    "llava": ("LlavaForConditionalGeneration", {"text_config": TEXT, "vision_config": VISION}),
    "qwen2_5_vl": ("Qwen2_5_VLForConditionalGeneration", {"text_config": TEXT, "vision_config": QWEN_VISION}),
    "qwen3_vl_moe": (
        "Qwen3VLMoeForConditionalGeneration",
        {"text_config": EXPERTS, "vision_config": QWEN_VISION},
    ),
    "nomic_bert": ("NomicBertModel", TEXT),
}


def build(architecture):
    name, settings = ARCHITECTURES[architecture]
    model_class = getattr(transformers, name)
    return model_class(model_class.config_class(**copy.deepcopy(settings)))


def train(model, directory, change=lambda: None):
    """Save one step. Its gradients are random, so that no two weights are equal."""
    trained = [weight for weight in model.parameters() if weight.requires_grad]
    optimizer = torch.optim.SGD(trained, 0.1)
    checkpointer = Checkpointer(directory / "run", model, optimizer)
    for weight in trained:
        weight.grad = torch.randn_like(weight)
    optimizer.step()
    optimizer.zero_grad()
    change()
    checkpointer.end_step()
    checkpointer.close()


def export(directory, kind="transformers"):
    """Return the command's warnings."""
    return run("export", directory / "run", directory / "exported", "--format", kind).stderr


def weights_in(directory):
    (file,) = directory.glob("*.safetensors")
    return load_file(file)


def assert_export_equals_saved(model, directory, kind="transformers"):
    train(model, directory)
    assert export(directory, kind) == ""
    model.save_pretrained(directory / "saved")
    torch.testing.assert_close(
        weights_in(directory / "exported"), weights_in(directory / "saved"), rtol=0, atol=0
    )


def check(architecture, directory):
    model = build(architecture)
    assert_export_equals_saved(model, directory / "built")
    loaded = type(model).from_pretrained(directory / "built/saved")
    assert_export_equals_saved(loaded.bfloat16(), directory / "loaded")


if __name__ == "__main__":
    for argument in sys.argv[1:]:
        check(argument, Path(argument))
