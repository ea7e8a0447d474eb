"""Helpers that turn pydantic validation errors into ProcGuard's configuration error messages.

A ``Problem`` is one such error. A key path, such as ``("workers", 3)``, identifies a nested value.
"""

from __future__ import annotations

from typing import Annotated

import pytest
from pydantic import BaseModel, ConfigDict, Field

from procguard.config.problems import (
    KeyPath,
    Problem,
    did_you_mean,
    format_problems,
    model_at,
    path_text,
    short_repr,
    validated,
)


class Inner(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True, title="an inner")

    size: int = 0
    name: Annotated[str, Field(examples=["ada"])]


class Outer(BaseModel):
    model_config = ConfigDict(extra="forbid", strict=True)

    inner: Inner | None = None
    many: Annotated[tuple[Inner, ...], Field(max_length=2)] = ()
    named: dict[str, Inner] = {}
    ratio: float = 0.5


def describe_location(path: KeyPath) -> str:
    return f"at {path_text(path)}"


def messages_for(content: object, path: KeyPath = ()) -> list[str]:
    _, problems = validated(Outer, content, describe_location, path)
    return [str(problem) for problem in problems]


def test_valid_input_yields_a_model_instance_and_no_errors() -> None:
    model, problems = validated(Outer, {"inner": {"name": "x"}}, describe_location)
    assert (model, problems) == (Outer(inner=Inner(name="x")), [])


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ({"inner": {}}, "at inner: inner.name is missing; write name: ada"),
        (
            {"inner": {"name": "x", "sise": 1}},
            "at inner.sise: inner.sise = 1 is not a key of an inner; did you mean size?",
        ),
        ({"rato": 1.0}, "at rato: rato = 1.0 is not a key of this section; did you mean ratio?"),
        (
            {"zebra": 1},
            "at zebra: zebra = 1 is not a key of this section; valid keys: inner, many, named, ratio",
        ),
        ({"many": ({"name": 5},)}, "at many[0].name: many[0].name = 5 must be a string; put it in quotes"),
        ({"many": [{"name": "x"}]}, "at many: many = [{'name': 'x'}] must be a list, such as [a, b]"),
        ({"ratio": "1"}, "at ratio: ratio = '1' must be a number"),
        ({"inner": 5}, "at inner: inner = 5 must be a mapping (key: value)"),
        ({"named": []}, "at named: named = [] must be a mapping (key: value)"),
        ({"inner": {"name": "x", "size": True}}, "at inner.size: inner.size = True must be an integer"),
    ],
)
def test_each_kind_of_validation_error_becomes_a_one_line_message_that_names_the_key(
    content: object, message: str
) -> None:
    assert messages_for(content) == [message]


def test_error_in_a_nested_section_names_the_key_by_its_full_path() -> None:
    assert messages_for({"ratio": None}, ("workers", 3)) == [
        "at workers[3].ratio: workers[3].ratio = None must be a number"
    ]


def test_all_validation_errors_are_reported_and_none_contains_raw_pydantic_text() -> None:
    found = messages_for({"ratio": "x", "inner": {"size": "y"}, "other": 1, "many": ({"name": "x"},) * 3})
    assert len(found) == 5
    assert not any("pydantic" in line or "Input" in line or "type=" in line for line in found)


def test_short_repr_truncates_a_large_value_to_one_short_line() -> None:
    value = {"a\n" * 100: ["x" * 1000] * 1000}
    assert len(short_repr(value)) < 1000
    assert "\n" not in short_repr(value)


def test_model_at_returns_the_nested_model_class_at_a_key_path_or_none() -> None:
    assert model_at(Outer, ()) is Outer
    assert model_at(Outer, ("inner",)) is Inner
    assert model_at(Outer, ("many", 5)) is Inner
    for path in (("ratio",), ("nothing",), ("many",), ("inner", "size"), ("ratio", 0, "x")):
        assert model_at(Outer, path) is None


def test_did_you_mean_suggests_a_close_match_or_lists_all_choices() -> None:
    assert did_you_mean("tiem", ["time", "space"]) == "did you mean time?"
    assert did_you_mean("zebra", ["time", "space"], "there are") == "there are time, space"


def test_formatted_errors_start_with_their_file_location_only_if_they_have_one() -> None:
    problems = [Problem("", "a", "a = 1 is wrong"), Problem("f, line 2", "b", "b = 2 is too")]
    assert format_problems(problems) == "a = 1 is wrong\nf, line 2: b = 2 is too"
