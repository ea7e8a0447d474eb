"""Each export loads with its framework's usual call, and gives the outputs of the live model."""

from __future__ import annotations

from pathlib import Path

import pytest

from procguard.snapshots.export import model, transformers
from tests.adapters.torch.one_world.worlds import World, serving, with_deepspeed, with_transformers_4
from tests.cli.test_checkpoints import run
from tests.snapshots.conftest import minio, minio_process, point_at  # noqa: F401

pytest.importorskip("peft")
pytestmark = pytest.mark.integration
HERE = Path(__file__).parent
PRELOADED = ("peft", "transformers.models.llama.modeling_llama")
MODELS = ["tied", "untied", "mixtral", "gpt_neox", "merged"]
METHODS = [
    "lora",
    "dora",
    "bias",
    "head",
    "embedding",
    "tokens",
    "adalora",
    "ia3",
    "loha",
    "vera",
    "norms",
    "prompt",
    "prefix",
]
VARIANTS = ["lora named", "lora two", "lora injected", "lora resized tied", "head tied", "tokens tied"]
SHARDED = ["ddp tied", "fsdp2 tied", "fsdp2 lora", "fsdp1 tied", "fsdp1 flat tied", "fsdp1 head"]
SHARDED += ["fsdp2 mixtral", "fsdp1 mixtral"]


@pytest.fixture(scope="module")
def server():
    with serving(*PRELOADED, "lightning") as server:
        yield server


@pytest.fixture(scope="module")
def old_server():
    with serving(*PRELOADED, variables=with_transformers_4()) as server:
        yield server


@pytest.fixture(scope="module")
def deepspeed_server():
    with serving("deepspeed", *PRELOADED, variables=with_deepspeed()) as server:
        yield server


def train(job, server, features, ranks=1, script="train", **variables):
    world = World(job, server, script, features)
    world.script = HERE / world.script.name
    assert world.attempt(".", ranks, HF_HUB_OFFLINE=1, **variables) == [0] * ranks, job.logs()


def export(job, *options, code=0):
    return run("export", job.directory / "run", job.directory / "exported", *options, code=code)


def assert_loads(job, server, features, script="load"):
    loader = job.fork(
        server, job.directory, HERE / f"{script}_script.py", *features.split(), HF_HUB_OFFLINE=1
    )
    assert loader.wait() == 0, loader.output


def assert_exports(job, server, features, ranks=1):
    train(job, server, features, ranks)
    export(job, "--step=2", "--format", "peft" if {*METHODS} & {*features.split()} else "transformers")
    assert_loads(job, server, f"{features} converted")


@pytest.mark.subset("head")
@pytest.mark.parametrize("features", [*MODELS, *METHODS, *VARIANTS])
def test_an_export_gives_the_outputs_of_the_live_model(features, job, server):
    assert_exports(job, server, features)


@pytest.mark.release
@pytest.mark.parametrize("features", [*MODELS, *METHODS, *VARIANTS])
def test_exports_load_with_transformers_4_and_peft_0_17(features, job, old_server):
    assert_exports(job, old_server, features)


@pytest.mark.release
def test_exports_equal_the_files_of_transformers_4(job, old_server):
    assert_loads(job, old_server, "tied gemma3 llava qwen2_5_vl mixtral", "architectures")


@pytest.mark.subset("fsdp1 tied")
@pytest.mark.parametrize("features", SHARDED)
def test_the_shards_of_three_ranks_are_merged(features, job, server):
    assert_exports(job, server, features, ranks=3)


@pytest.mark.release
@pytest.mark.parametrize("features", ["zero2 tied", "zero3 tied", "zero3 lora", "zero3 mixtral"])
def test_a_deepspeed_job_is_exported(features, job, deepspeed_server):
    assert_exports(job, deepspeed_server, features, ranks=3)


def test_a_sharded_export_replaces_only_the_model_in_a_directory(job, server, monkeypatch):
    train(job, server, "tied")
    assert "pass --format transformers" in export(job, "--format=peft", code=2).output
    export(job, "--format=transformers")
    notes = job.directory / "exported/notes.txt"
    notes.touch()
    (adapter := notes.with_name("adapter_model.safetensors")).touch()
    assert "holds an adapter" in export(job, "--format=transformers", "--force", code=2).output
    adapter.unlink()
    assert "--force" in export(job, "--format=transformers", code=2).output
    monkeypatch.setattr(transformers, "SHARD_BYTES", 5000)
    export(job, "--format=transformers", "--step=2", "--force")
    assert notes.exists() and len(list(notes.parent.glob("model-*"))) > 2
    assert_loads(job, server, "tied")


@pytest.mark.release
@pytest.mark.parametrize(("features", "kind"), [("tied", "transformers"), ("bias", "peft")])
def test_a_checkpoint_without_a_description_needs_a_config(features, kind, job, server, monkeypatch):
    train(job, server, features)
    run("export", job.directory / "run", job.directory / "earlier", "--format", kind)
    monkeypatch.setattr(model, "DESCRIPTION_KEY", "missing")
    assert "pass --config with" in export(job, "--format", kind, code=2).output
    export(job, "--format", kind, "--step=2", "--config", job.directory / "earlier")
    assert_loads(job, server, features)


@pytest.mark.subset("hooks-1")
@pytest.mark.parametrize(
    ("features", "ranks"),
    [
        ("plain", 3),
        ("hooks", 1),
        ("compiled backbone", 1),
        ("hooks compiled", 1),
        ("pruned", 1),
        ("hooks pruned", 1),
    ],
)
def test_a_lightning_export_loads_like_lightnings_own_checkpoint(features, ranks, job, server):
    train(job, server, features, ranks, "lightning", OBSERVE="run")
    warnings = export(job, "--format=lightning").stderr
    assert "lacks the hyperparameters backbone" in warnings if "backbone" in features else not warnings
    assert_loads(job, server, f"{features} load", "lightning")


@pytest.mark.release
def test_a_trainers_export_has_its_tokenizer_and_its_frozen_weights(job, server):
    train(job, server, "tied", script="trainer", OBSERVE="run")
    export(job, "--format=transformers")
    assert_loads(job, server, "tied tokenizer")


@pytest.mark.release
def test_an_adapter_is_exported_from_a_bucket(job, server, minio_process, monkeypatch):  # noqa: F811
    point_at(minio_process, monkeypatch)
    location = f"s3://{minio.BUCKET}/exported-adapter"
    train(job, server, "lora", script="trainer", OBSERVE=location, **minio_process.environment)
    run("export", location, job.directory / "exported", "--format=peft")
    assert_loads(job, server, "lora tokenizer")


@pytest.mark.release
@pytest.mark.parametrize(
    ("script", "features", "kind"), [("trainer", "lora", "peft"), ("lightning", "plain", "lightning")]
)
def test_a_job_with_a_manager_is_exported(script, features, kind, job, server):
    train(job, server, features, script=script, OBSERVE="run", PROCGUARD_SEED_MICRO_BATCHES=1)
    export(job, "--format", kind)
    assert_loads(job, server, f"{features} load", "lightning" if kind == "lightning" else "load")
