"""The small models of the export tests. This module does not import ProcGuard."""

from __future__ import annotations

import peft
import torch
import transformers

TOKENS = torch.arange(24).reshape(4, 6) % 17
LORA = {"target_modules": ["q_proj", "v_proj"], "r": 2, "task_type": "CAUSAL_LM"}
PROMPT = {"task_type": "CAUSAL_LM", "num_virtual_tokens": 3}
ADAPTERS = {
    "lora": lambda: peft.LoraConfig(**LORA),
    "dora": lambda: peft.LoraConfig(**LORA, use_dora=True),
    "bias": lambda: peft.LoraConfig(**LORA, bias="all"),
    "head": lambda: peft.LoraConfig(**LORA, modules_to_save=["lm_head"]),
    "embedding": lambda: peft.LoraConfig(target_modules=["embed_tokens", "q_proj"]),
    "tokens": lambda: peft.LoraConfig(**LORA, trainable_token_indices=[1, 2]),
    "adalora": lambda: peft.AdaLoraConfig(target_modules=["q_proj"], total_step=10),
    "ia3": lambda: peft.IA3Config(task_type="CAUSAL_LM"),
    "loha": lambda: peft.LoHaConfig(**LORA),
    "vera": lambda: peft.VeraConfig(**LORA),
    "norms": lambda: peft.LNTuningConfig(task_type="CAUSAL_LM"),
    "prompt": lambda: peft.PromptTuningConfig(**PROMPT),
    "prefix": lambda: peft.PrefixTuningConfig(**PROMPT),
}


def language_model(features):
    torch.manual_seed(0)
    kind = next((name for name in ("mixtral", "gpt_neox") if name in features), "llama")
    config = transformers.AutoConfig.for_model(
        kind,
        vocab_size=19,
        hidden_size=16,
        intermediate_size=20,
        num_hidden_layers=2,
        num_attention_heads=2,
        num_key_value_heads=2,
        attention_bias=True,
        tie_word_embeddings="tied" in features,
    )
    return transformers.AutoModelForCausalLM.from_config(config)


def outputs_of(model):
    model.eval()
    with torch.no_grad():
        logits = model(input_ids=TOKENS).logits
    model.train()
    return logits
