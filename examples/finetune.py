"""Fine-tunes a small pretrained encoder to tell which Python module a line of documentation comes from.

This is an ordinary Transformers script. It downloads the model (90 MB), and takes its data from the standard
library. ``make example`` runs it with and without a failure.
"""

from __future__ import annotations

import argparse
import ast
import importlib
import inspect
import random

import torch
from transformers import (
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
    set_seed,
)

MODULES = ("logging", "mailbox", "tarfile", "threading", "ipaddress", "statistics")
HELD_OUT = 80


def summaries(module: str) -> list[str]:
    """Return the distinct first lines of the docstrings of a module's functions and classes."""
    nodes = ast.walk(ast.parse(inspect.getsource(importlib.import_module(module))))
    texts = [ast.get_docstring(node) for node in nodes if isinstance(node, ast.FunctionDef | ast.ClassDef)]
    return sorted({text.splitlines()[0] for text in texts if text})


def main() -> None:
    parser = argparse.ArgumentParser(description="Fine-tune a text classifier.")
    parser.add_argument("--model", default="sentence-transformers/all-MiniLM-L6-v2", help="A name or a path.")
    parser.add_argument("--steps", type=int, default=100, help="Number of training steps.")
    parser.add_argument("--output-dir", default="classifier", help="Where to save the model.")
    options = parser.parse_args()

    set_seed(0)
    tokenizer = AutoTokenizer.from_pretrained(options.model)
    model = AutoModelForSequenceClassification.from_pretrained(options.model, num_labels=len(MODULES))
    model.get_input_embeddings().requires_grad_(False)  # the data has too few words to improve them
    rows = [
        {**tokenizer(text), "label": label}
        for label, module in enumerate(MODULES)
        for text in summaries(module)
    ]
    random.shuffle(rows)

    arguments = TrainingArguments(
        options.output_dir,
        max_steps=options.steps,
        learning_rate=1e-4,
        logging_steps=0.1,
        save_strategy="no",
        disable_tqdm=True,
        ddp_find_unused_parameters=False,
        use_cpu=not torch.cuda.is_available(),
        report_to=[],
    )
    trainer = Trainer(model, arguments, train_dataset=rows[HELD_OUT:], processing_class=tokenizer)
    trainer.train()
    trainer.save_model()

    logits, labels, _ = trainer.predict(rows[:HELD_OUT])
    if trainer.is_world_process_zero():
        print(f"Held-out accuracy: {(logits.argmax(1) == labels).mean():.1%}")


if __name__ == "__main__":
    main()
