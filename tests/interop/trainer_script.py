"""An unchanged Trainer script with a tokenizer, whose frozen embeddings fill a shared file."""

from __future__ import annotations

import peft
import tokenizers
import torch
import transformers

from tests.adapters.torch.one_world import common
from tests.interop.models import ADAPTERS, TOKENS, language_model, outputs_of

features = common.begin()
model = language_model(features)
model.resize_token_embeddings(20_000, mean_resizing=False).requires_grad_(False)
model.save_pretrained("base")
if "lora" in features:
    model = peft.get_peft_model(model, ADAPTERS["lora"]())
words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"pad": 0, "word": 1}, "pad"))
transformers.Trainer(
    model,
    transformers.TrainingArguments(
        "output", use_cpu=True, learning_rate=0.05, save_strategy="no", report_to=[]
    ),
    train_dataset=[{"input_ids": row, "labels": row} for row in TOKENS.tolist()],
    processing_class=transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="pad"),
).train()
torch.save(outputs_of(model), "outputs-0.pt")
