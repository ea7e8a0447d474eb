"""Translating pydantic errors into ProcGuard's messages, and locating keys in a model."""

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


def place(path: KeyPath) -> str:
    return f"at {path_text(path)}"


def messages_for(content: object, path: KeyPath = ()) -> list[str]:
    _, problems = validated(Outer, content, place, path)
    return [str(problem) for problem in problems]


def test_valid_content_yields_the_model() -> None:
    model, problems = validated(Outer, {"inner": {"name": "x"}}, place)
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
def test_each_validation_error_is_one_line(content: object, message: str) -> None:
    assert messages_for(content) == [message]


def test_parent_path_is_prefixed_to_the_key() -> None:
    assert messages_for({"ratio": None}, ("workers", 3)) == [
        "at workers[3].ratio: workers[3].ratio = None must be a number"
    ]


def test_all_problems_are_reported_without_pydantic_wording() -> None:
    found = messages_for({"ratio": "x", "inner": {"size": "y"}, "other": 1, "many": ({"name": "x"},) * 3})
    assert len(found) == 5
    assert not any("pydantic" in line or "Input" in line or "type=" in line for line in found)


def test_a_long_value_is_shown_as_one_short_line() -> None:
    value = {"a\n" * 100: ["x" * 1000] * 1000}
    assert len(short_repr(value)) < 1000
    assert "\n" not in short_repr(value)


def test_model_at_returns_the_model_for_a_key_path() -> None:
    assert model_at(Outer, ()) is Outer
    assert model_at(Outer, ("inner",)) is Inner
    assert model_at(Outer, ("many", 5)) is Inner
    for path in (("ratio",), ("nothing",), ("many",), ("inner", "size"), ("ratio", 0, "x")):
        assert model_at(Outer, path) is None


def test_nearest_suggests_a_close_match_or_lists_all_choices() -> None:
    assert did_you_mean("tiem", ["time", "space"]) == "did you mean time?"
    assert did_you_mean("zebra", ["time", "space"], "there are") == "there are time, space"


def test_problem_without_a_location_has_no_prefix() -> None:
    problems = [Problem("", "a", "a = 1 is wrong"), Problem("f, line 2", "b", "b = 2 is too")]
    assert format_problems(problems) == "a = 1 is wrong\nf, line 2: b = 2 is too"
