"""Scripts with ``Trainer`` subclasses, which run as plain distributed ranks or as replicas."""

from __future__ import annotations

import copy
import json
import os
import signal
import time
from contextlib import suppress
from pathlib import Path

import torch
import transformers

from procguard.adapters.transformers import ProcGuardTrainer
from tests.harness.forkserver import serve

QUIET = {"use_cpu": True, "report_to": [], "disable_tqdm": True, "save_strategy": "no"}
WORDS = ["pad", "end", *(f"w{index}" for index in range(30))]
TINY = {"hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}


class Distilling(transformers.Trainer):
    """Its loss is a mean, depends on which samples share a batch, and involves a teacher."""

    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        output = model(inputs["input"])
        anchor = (output - self.teacher(inputs["input"])).square().mean()
        return (output - inputs["labels"]).square().mean() + output.mean().square() + anchor


class FollowStudent(transformers.TrainerCallback):
    def __init__(self, teacher):
        self.teacher = teacher

    def on_step_end(self, args, state, control, model, **kwargs):
        for old, new in zip(self.teacher.parameters(), model.parameters(), strict=True):
            old.data.lerp_(new.data, 0.3)


def distillation(prepared, **options):
    """With 2 or 4 ranks, an epoch ends with a short batch, in a step with fewer micro-batches."""
    rows = [{"input": row, "labels": row.sum(0, keepdim=True)} for row in torch.randn(37, 4)]
    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 3, "num_train_epochs": 3}
    args = transformers.TrainingArguments(
        "output", learning_rate=0.05, remove_unused_columns=False, **settings | QUIET | options
    )
    trainer = prepared(Distilling)(torch.nn.Linear(4, 1), args, train_dataset=rows)
    trainer.teacher = copy.deepcopy(trainer.model).requires_grad_(False)
    trainer.add_callback(FollowStudent(trainer.teacher))
    return trainer


def llama():
    config = transformers.LlamaConfig(vocab_size=len(WORDS), pad_token_id=0, eos_token_id=1, **TINY)
    return transformers.LlamaForCausalLM(config)


def tokenizer():
    from tokenizers import Tokenizer, models, pre_tokenizers

    words = Tokenizer(models.WordLevel({word: index for index, word in enumerate(WORDS)}, "pad"))
    words.pre_tokenizer = pre_tokenizers.WhitespaceSplit()
    return transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="pad", eos_token="end")


def language_model(prepared, **options):
    """Its loss is divided by the number of tokens, which differs between samples."""
    rows = [
        {"input_ids": row, "labels": row.masked_fill(torch.arange(6) > 1 + index % 5, -100)}
        for index, row in enumerate(torch.randint(2, len(WORDS), (37, 6)))
    ]
    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 3, "num_train_epochs": 3}
    args = transformers.TrainingArguments(
        "output", learning_rate=0.1, optim="sgd", **settings | QUIET | options
    )
    return prepared(transformers.Trainer)(llama(), args, train_dataset=rows)


class WeightedClasses(transformers.Trainer):
    def compute_loss(self, model, inputs, return_outputs=False, num_items_in_batch=None):
        logits = model(inputs["input_ids"]).logits
        return torch.nn.functional.cross_entropy(logits, inputs["labels"], torch.tensor([1.0, 3.0]))


def classifier(prepared, has_own_loss=False, **options):
    """The model accepts ``num_items_in_batch``, but its loss is a mean that ignores it."""
    dropout = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
    model = transformers.BertForSequenceClassification(
        transformers.BertConfig(vocab_size=9, **TINY | dropout)
    )
    rows = [{"input_ids": row, "labels": row[0] % 2} for row in torch.randint(1, 9, (37, 4))]
    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 3, "num_train_epochs": 3}
    args = transformers.TrainingArguments(
        "output", learning_rate=0.1, optim="sgd", **settings | QUIET | options
    )
    trainer = WeightedClasses if has_own_loss else transformers.Trainer
    return prepared(trainer)(model, args, train_dataset=rows)


def grpo(prepared, **options):
    import datasets
    import trl

    def reward(prompts, completions, **_):
        record("scored", prompts)
        return [float(len(text)) for text in completions]

    class Recording(trl.GRPOTrainer):
        def compute_loss(self, model, inputs, *args, **kwargs):
            record("trained", [f"{self.state.global_step} {WORDS[row[-1]]}" for row in inputs["prompt_ids"]])
            return super().compute_loss(model, inputs, *args, **kwargs)

    settings = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2, "num_train_epochs": 2}
    settings |= {"num_generations": 2, "num_iterations": 2, "max_completion_length": 2, "bf16": False}
    return prepared(Recording)(
        model=llama(),
        processing_class=tokenizer(),
        reward_funcs=reward,
        train_dataset=datasets.Dataset.from_dict({"prompt": WORDS[2:15]}),
        args=trl.GRPOConfig("output", gradient_checkpointing=False, **settings | QUIET | options),
    )


def embeddings(prepared, **options):
    """In-batch negatives, with a batch sampler whose length is an estimate."""
    import datasets
    import sentence_transformers as library
    from sentence_transformers.sentence_transformer import losses, modules

    model = library.SentenceTransformer(
        modules=[modules.StaticEmbedding(tokenizer(), embedding_dim=4)], device="cpu"
    )
    pairs = {
        "anchor": [WORDS[2 + n % 6] for n in range(43)],
        "positive": [WORDS[8 + n % 23] for n in range(43)],
    }
    settings = {"per_device_train_batch_size": 4, "num_train_epochs": 2, "batch_sampler": "no_duplicates"}
    args = library.SentenceTransformerTrainingArguments(
        "output", learning_rate=0.05, **settings | QUIET | options
    )
    loss = losses.MultipleNegativesRankingLoss(model)
    return prepared(library.SentenceTransformerTrainer)(
        model, args, datasets.Dataset.from_dict(pairs), loss=loss
    )


def record(name, lines):
    with Path(f"{name}-{os.getpid()}.txt").open("a") as file:
        file.writelines(f"{line}\n" for line in lines)


class Faults(transformers.TrainerCallback):
    """Kills or stops this replica at a step. From step ``together`` on, steps need both replicas."""

    def __init__(self, trainer, kill=None, stop=None, together=None):
        self._get, self._kill, self._stop, self._together = lambda: trainer.manager, kill, stop, together

    def on_step_begin(self, args, state, control, **kwargs):
        manager = self._get()
        if self._kill is not None and state.global_step >= self._kill and not args.process_index:
            os.kill(os.getpid(), signal.SIGKILL)
        if state.global_step == self._stop:
            manager.request_stop()

    def hold(self, step):
        manager = self._get()
        if (
            self._together is not None
            and (not step or step >= self._together)
            and manager.num_participants() < 2
        ):
            manager.abandon_step()
            time.sleep(0.05)


def run(words):
    name, options, log = words[0], json.loads(words[1]), Path(words[2])
    os.chdir(log.parent)
    torch.set_num_threads(1)
    rank, ranks = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
    if ranks > 1:
        os.environ.update(LOCAL_RANK=str(rank), LOCAL_WORLD_SIZE=str(ranks))
        store = f"file://{Path.cwd()}/store-{os.environ['TORCHELASTIC_RUN_ID']}"
        torch.distributed.init_process_group("gloo", store, rank=rank, world_size=ranks)
    own, faults = options.pop("procguard", None), options.pop("faults", {})

    def prepared(base):
        if own is None:
            return base

        class Prepared(ProcGuardTrainer, base):
            _matches_torchrun = True

            def __init__(self, *args, **kwargs):
                super().__init__(*args, **kwargs, **own)
                self.faults = Faults(self, **faults)
                self.add_callback(self.faults)

            def get_batch_samples(self, *args):
                batches = super().get_batch_samples(*args)
                self.faults.hold(self.state.global_step)
                return batches

        return Prepared

    transformers.set_seed(0)
    trainer = globals()[name](prepared, **options)
    with suppress(SystemExit):  # a graceful stop
        trainer.train()
    weights = torch.cat([each.flatten() for each in trainer.model.parameters()]).tolist()
    log.with_suffix(".json").write_text(json.dumps({"steps": trainer.state.global_step, "weights": weights}))
    os._exit(0)  # the interpreter's shutdown would take longer than the run


if __name__ == "__main__":
    with suppress(ImportError):  # import once, before the forks
        from transformers import LlamaForCausalLM  # noqa: F401
        from trl import GRPOTrainer  # noqa: F401
    with suppress(ImportError):
        import sentence_transformers  # noqa: F401
    serve(run)
