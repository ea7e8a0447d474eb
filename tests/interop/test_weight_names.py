"""A Transformers export has the names and tensors of ``save_pretrained``, or a warning gives the reason."""

from __future__ import annotations

import pytest

pytest.importorskip("peft")

import peft
import torch

from procguard.adapters.torch.state import description
from procguard.snapshots.export.conversion import Concatenation, Conversion, View, convert
from procguard.snapshots.export.tensors import Tensor
from procguard.snapshots.format import Damaged
from tests.interop.architectures_script import (
    ARCHITECTURES,
    assert_export_equals_saved,
    build,
    check,
    export,
    train,
    weights_in,
)

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]
HEAD = "lm_head.weight"


@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_a_built_and_a_loaded_model_are_exported_as_they_are_saved(architecture, tmp_path):
    check(architecture, tmp_path)


@pytest.mark.parametrize("is_injected", [False, True])
@pytest.mark.parametrize(
    ("architecture", "targets"),
    [("vit", ["q_proj"]), ("gemma3", ["q_proj"]), ("mixtral", ["q_proj", "w1", "w2", "w3"])],
)
def test_an_adapter_of_a_converted_model_is_exported_as_it_is_saved(
    architecture, targets, is_injected, tmp_path
):
    model = build(architecture)
    model.save_pretrained(tmp_path / "base")
    model = type(model).from_pretrained(tmp_path / "base")
    config = peft.LoraConfig(r=2, target_modules=targets)
    if is_injected:
        model.add_adapter(config)
    else:
        model = peft.get_peft_model(model, config)
    assert_export_equals_saved(model, tmp_path, "peft")


def convert_head(monkeypatch, function):
    """Imitate an architecture that Transformers saves as ``function`` of its output layer."""
    monkeypatch.setattr(
        "transformers.modeling_utils.revert_weight_conversion",
        lambda model, weights: {"converted": function(weights[HEAD])},
    )


REARRANGEMENTS = {
    "transposed": lambda head: head.T,
    "interleaved": lambda head: head.view(19, 2, 8).transpose(1, 2).reshape(19, 16),
    "strided": lambda head: head[1::3, 2::5].T.clone()[1:],
    "column": lambda head: head[:, 3],
    "scalar": lambda head: head[2, 3],
    "empty": lambda head: head[:0],
    "repeated": lambda head: head[:, :1].expand(19, 3),
    "joined": lambda head: torch.cat([head[:16, :3], head.T], dim=-1),
    "stacked": lambda head: torch.stack(head.chunk(4, 1), 2),
}


@pytest.mark.parametrize("name", REARRANGEMENTS)
def test_any_rearrangement_is_repeated(name, tmp_path, monkeypatch):
    convert_head(monkeypatch, REARRANGEMENTS[name])
    assert_export_equals_saved(build("mixtral"), tmp_path)


def test_weights_that_transformers_does_not_save_are_left_out(tmp_path):
    model = build("mixtral")
    model._keys_to_ignore_on_save = [HEAD]
    assert_export_equals_saved(model, tmp_path)


def assert_keeps_live_names(model, directory, reason):
    assert reason in export(directory)
    torch.testing.assert_close(weights_in(directory / "exported"), dict(model.state_dict()), rtol=0, atol=0)


COMPUTATIONS = {
    "scaled": lambda head: (head * 2).T.contiguous(),
    "in place": lambda head: head.clone().add_(1),
    "cast": lambda head: head.float(),
    "padded": lambda head: torch.cat([head, head.new_zeros(1, 16)]),
    "failing": lambda head: head.item(),
}


@pytest.mark.parametrize("name", COMPUTATIONS)
def test_a_conversion_that_computes_values_gets_a_warning(name, tmp_path, monkeypatch):
    convert_head(monkeypatch, COMPUTATIONS[name])
    model = build("mixtral")
    train(model, tmp_path)
    assert_keeps_live_names(model, tmp_path, "could not record")


def test_a_weight_that_training_has_added_gets_a_warning(tmp_path):
    model = build("mixtral")
    train(model, tmp_path, change=lambda: model.register_buffer("late_buffer", torch.ones(2)))
    assert_keeps_live_names(model, tmp_path, "late_buffer")


def test_a_converted_weight_with_a_new_shape_gets_a_warning(tmp_path, monkeypatch):
    convert_head(monkeypatch, torch.t)
    model = build("mixtral")
    train(model, tmp_path, change=lambda: setattr(model.lm_head.weight, "data", torch.randn(20, 16)))
    assert_keeps_live_names(model, tmp_path, HEAD)


def test_a_checkpoint_without_a_conversion_gets_a_warning_whose_advice_works(tmp_path, monkeypatch):
    monkeypatch.setattr(description, "describe_conversion", lambda model: None)
    model = build("mixtral")
    train(model, tmp_path)
    assert_keeps_live_names(model, tmp_path, "earlier releases")
    original = build("mixtral")
    original.load_state_dict(type(original).from_pretrained(tmp_path / "exported").state_dict())
    torch.testing.assert_close(original.state_dict(), model.state_dict(), rtol=0, atol=0)


def test_each_pipeline_stage_converts_its_own_weights():
    tensors = {name: Tensor(name, "float32", [1], []) for name in ("first", "last")}
    stages = [Conversion({name: [1]}, {f"saved.{name}": name}) for name in tensors]
    assert convert(tensors, stages) == {"saved.first": tensors["first"], "saved.last": tensors["last"]}


@pytest.mark.parametrize(
    "packed",
    [
        pytest.param(b"text", id="not compressed"),
        pytest.param(Conversion({"a": [4]}, {"b": View("a", [4], [1], offset=1)}).pack(), id="out of bounds"),
        pytest.param(Conversion({}, {}, [Concatenation([View(0, [1], [1], 0)], 0)]).pack(), id="cycle"),
    ],
)
def test_a_malformed_conversion_is_reported_as_damage(packed):
    with pytest.raises(Damaged):
        Conversion.unpack(packed)
