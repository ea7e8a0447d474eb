"""A generated training that is interrupted once or twice matches the plain framework.

``python -m tests.adapters.torch.one_world.generated`` runs more examples, and reduces a failing one.
"""

from __future__ import annotations

from contextlib import suppress
from importlib import import_module

import pytest

pytest.importorskip("torch")

from tests.adapters.torch.one_world.generated import sources
from tests.adapters.torch.one_world.generated.comparison import FRONT_ENDS, Rejected, compare, draw
from tests.harness.seeds import seeds

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]
EXAMPLES = 50
FAULTS = [("stop", 0.45), ("crash", 0.8)]
PERSISTENT = {"num_workers": 2, "persistent_workers": True}
PRUNING = {"pruning_fn": "l1_unstructured", "amount": 0.1, "parameter_names": ["weight"]}
RARE_EXAMPLES = [
    ("checkpointer", {"form": "prefetches kept iterator", "workers": {"num_workers": 2}}),
    ("checkpointer", {"form": "keeps early iterator", "order": "distributed", "workers": {"num_workers": 1}}),
    ("checkpointer", {"form": "prefetches", "workers": PERSISTENT}),
    ("checkpointer", {"limit": 1, "workers": PERSISTENT}),
    ("checkpointer", {"form": "stream", "limit": 1, "workers": PERSISTENT | {"num_workers": 1}}),
    ("checkpointer", {"form": "cycle", "peeks": True}),
    ("checkpointer", {"form": "cycle", "recreates": True, "workers": PERSISTENT, "faults": [("stop", 0.22)]}),
    ("lightning", {"check_val_every_n_epoch": 2, "max_epochs": 4, "samples": 7}),
    (
        "lightning",
        {"reload_dataloaders_every_n_epochs": 2, "max_epochs": 6, "samples": 2, "faults": [("crash", 0.6)]},
    ),
    ("checkpointer", {"form": "mixes", "workers": {"num_workers": 2}}),
    (
        "lightning",
        {
            "form": "prefetches",
            "reload_dataloaders_every_n_epochs": 1,
            "max_steps": 11,
            "faults": [("crash", 0.98)],
        },
    ),
    (
        "checkpointer",
        {
            "form": "keeps iterator",
            "renews_iterator_in": 1,
            "limit": 1,
            "workers": {"num_workers": 1},
            "faults": [("stop", 0.0)],
        },
    ),
    (
        "checkpointer",
        {
            "form": "keeps early iterator",
            "recreates": True,
            "workers": PERSISTENT,
            "faults": [("crash", 0.2)],
        },
    ),
    *(("checkpointer", {"transform": kind}) for kind in sources.LATER_TRANSFORMS),
    ("checkpointer", {"transform": "composed", "workers": PERSISTENT}),
    ("lightning", {"transform": "composed", "workers": {"num_workers": 1}}),
    (
        "lightning",
        {
            "BackboneFinetuning": {"unfreeze_backbone_at_epoch": 1},
            "EMAWeightAveraging": {"decay": 0.5, "update_every_n_steps": 2},
            "WeightAveraging": {},
            "faults": [("stop", 0.27)],
        },
    ),
    *(
        (
            "lightning",
            {
                "overfit_batches": 3,  # so each reload wraps the same dataset in a new loader
                "reload_dataloaders_every_n_epochs": 2,
                "passes_loader": True,
                "transform": kind,
                "faults": [("crash", 0.8), ("crash", 0.94)],
            },
        )
        for kind in sources.LATER_TRANSFORMS
    ),
    ("lightning", {"keeps_gradients": True}),
    ("lightning", {"form": "endless", "max_epochs": -1, "enable_progress_bar": True}),
    ("lightning", {"max_time": {"seconds": 11}}),
    ("lightning", {"ModelPruning": PRUNING, "samples": 2, "faults": [("crash", 0.51)]}),
    (
        "lightning",
        {"ModelPruning": PRUNING, "precision": "bf16-true", "max_epochs": 1, "faults": [("stop", 0.49)]},
    ),
    ("lightning", {"form": "prefetches", "limit_train_batches": 1, "workers": PERSISTENT}),
    ("lightning", {"limit_val_batches": 1, "validation_workers": PERSISTENT}),
    (
        "lightning",
        {
            "reload_dataloaders_every_n_epochs": 1,
            "validation_workers": PERSISTENT | {"num_workers": 1},
            "samples": 13,
            "faults": [("stop", 0.22)],
        },
    ),
    ("lightning", {"limit_val_batches": 3, "num_sanity_val_steps": 1, "validation_workers": PERSISTENT}),
    ("lightning", {"form": "endless", "workers": PERSISTENT}),
    ("lightning", {"form": "endless", "combined": "min_size"}),
    (
        "lightning",
        {
            "form": "endless",
            "passes_loader": True,
            "limit_train_batches": 4,
            "reload_dataloaders_every_n_epochs": 1,
        },
    ),
    (
        "transformers",
        {"form": "counts epochs", "gradient_accumulation_steps": 3, "faults": [("crash", 0.59)]},
    ),
    (
        "transformers",
        {
            "eval_on_start": True,
            "load_best_model_at_end": True,
            "train_sampling_strategy": "group_by_length",
            "workers": PERSISTENT,
            "faults": [("crash", 0.38), ("crash", 0.96)],
        },
    ),
    ("transformers", {"form": "stream", "logging_strategy": "epoch", "faults": [("stop", 0.35)]}),
]
"""These have resumed wrongly, and a few dozen random examples would not include them."""


def front_end_named(name):
    if name != "checkpointer":
        pytest.importorskip(name)
    return import_module(f"tests.adapters.torch.one_world.generated.with_{name}")


@pytest.mark.parametrize("name", FRONT_ENDS)
def test_generated_trainings_resume_exactly(name):
    front_end, compared = front_end_named(name), 0
    for seed in seeds(EXAMPLES):
        example = draw(front_end, seed)
        print(f"Seed {seed}: {example}")
        with suppress(Rejected):
            compare(front_end, example)
            compared += 1
    assert compared > EXAMPLES / 2


@pytest.mark.parametrize("form", sources.FORMS)
@pytest.mark.parametrize("name", FRONT_ENDS)
def test_each_form_of_loader_resumes_exactly(name, form):
    compare(front_end_named(name), {"form": form, "snapshot_every": 2, "faults": FAULTS})


@pytest.mark.parametrize(("name", "example"), RARE_EXAMPLES)
def test_a_rare_combination_resumes_exactly(name, example):
    compare(front_end_named(name), {"faults": FAULTS} | example)


LOSES_SHUFFLE = pytest.mark.xfail(
    strict=True,
    raises=AssertionError,
    reason="If every batch draws random numbers, a snapshot lacks those of an early iterator's last shuffle.",
)


@pytest.mark.parametrize("is_other_noisy", [False, pytest.param(True, marks=LOSES_SHUFFLE)])
def test_an_early_iterator_that_is_combined_with_another_loader_resumes_exactly(is_other_noisy):
    example = {
        "form": "keeps early iterator",
        "combined": "min_size",
        "is_other_noisy": is_other_noisy,
        "passes_loader": True,
        "reload_dataloaders_every_n_epochs": 1,
        "faults": [("crash", 0.96)],
    }
    compare(front_end_named("lightning"), example)


@pytest.mark.release
@pytest.mark.parametrize("name", ["lightning", "transformers"])
def test_each_argument_and_stock_callback_is_drawn_or_has_a_reason_not_to_be(name):
    """A framework's new release fails this test, which must not block unrelated commits."""
    front_end = front_end_named(name)
    left_out = {name for names in front_end.LEFT_OUT.values() for name in names.split()}
    assert not front_end.known_names() - left_out - front_end.CHOICES.keys()
