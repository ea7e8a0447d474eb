"""Formats configuration errors as one-line messages that give the location, key, value and fix.

For example: ``train.yaml, line 3: workers[1].max_restarts = 'x' must be an integer``. Pydantic's errors are
translated to this form, so that users never see a traceback or a class name. An error about an unknown key
names the section by its model's ``title``, such as "a worker". This module does no I/O.
"""

from __future__ import annotations

import difflib
import reprlib
import types
from collections.abc import Callable
from typing import Annotated, Any, NamedTuple, TypeVar, Union, get_args, get_origin

from pydantic import BaseModel, ValidationError
from pydantic_core import ErrorDetails

KeyPath = tuple[str | int, ...]
Locator = Callable[[KeyPath], str]
"""Returns where a key was set, such as ``train.yaml, line 3``, or an empty string if that is unknown."""

KEYS_SHOWN_MAX = 40

M = TypeVar("M", bound=BaseModel)

_repr = reprlib.Repr()  # truncates values in messages, since a file may contain huge ones
_repr.maxlevel = 2
_repr.maxstring = 80
_repr.maxother = 80

_EXPLANATION_BY_ERROR_TYPE = {
    "int_type": "must be an integer",
    "float_type": "must be a number",
    "finite_number": "must be a finite number",
    "bool_type": "must be true or false",
    "string_type": "must be a string; put it in quotes",
    "tuple_type": "must be a list, such as [a, b]",
    "dict_type": "must be a mapping (key: value)",
    "model_type": "must be a mapping (key: value)",
    "model_attributes_type": "must be a mapping (key: value)",
}


class Problem(NamedTuple):
    """One configuration error or warning."""

    place: str
    """The file and line, environment variable, or option that set the value. May be empty."""
    key: str
    """The key's path, or empty if the problem concerns the whole configuration."""
    text: str
    """The message, with the key, value, and fix."""

    def __str__(self) -> str:
        return f"{self.place}: {self.text}" if self.place else self.text


def short_repr(value: object) -> str:
    return _repr.repr(value)


def path_text(path: KeyPath) -> str:
    """Format a key path, for example as ``workers[1].command``."""
    text = ""
    for part in path:
        if isinstance(part, int):
            text += f"[{part}]"
        else:
            text += f".{part}" if text else part
    return text


def did_you_mean(key: str, known: list[str], list_prefix: str = "valid keys:") -> str:
    """Suggest the closest match for a misspelled key. If there is none, list the known keys."""
    near = difflib.get_close_matches(key, known, n=1)
    return f"did you mean {near[0]}?" if near else f"{list_prefix} {', '.join(known[:KEYS_SHOWN_MAX])}"


def make_problem(path: KeyPath, value: object, explanation: str, locate: Locator) -> Problem:
    """Build a ``Problem`` whose text is ``{key} = {value} {explanation}``."""
    key = path_text(path)
    return Problem(locate(path), key, f"{key} = {short_repr(value)} {explanation}")


def validated(
    model: type[M], content: Any, locate: Locator, path: KeyPath = ()
) -> tuple[M | None, list[Problem]]:
    """Return ``(instance, [])`` or ``(None, problems)``. ``path`` is prepended to the keys in messages."""
    try:
        return model.model_validate(content), []
    except ValidationError as error:
        found = error.errors(include_url=False)
        return None, [from_pydantic_error(details, model, locate, path) for details in found]


def from_pydantic_error(
    details: ErrorDetails, model: type[BaseModel], locate: Locator, path: KeyPath = ()
) -> Problem:
    path_in_model = tuple(details["loc"])
    full_path = (*path, *path_in_model)
    kind = details["type"]
    if kind == "missing":
        return Problem(
            locate(full_path[:-1]),
            path_text(full_path),
            f"{path_text(full_path)} is missing; {_missing_key_hint(model, path_in_model)}",
        )
    if kind == "extra_forbidden":
        owner = model_at(model, path_in_model[:-1])
        known = list(owner.model_fields) if owner else []
        section = (owner.model_config.get("title") if owner else None) or "this section"
        return make_problem(
            full_path,
            details["input"],
            f"is not a key of {section}; {did_you_mean(str(full_path[-1]), known)}",
            locate,
        )
    if kind == "value_error":
        explanation = str(details["ctx"]["error"])
    else:
        explanation = _EXPLANATION_BY_ERROR_TYPE.get(kind) or details["msg"].replace(
            "Input should be", "must be"
        )
    return make_problem(full_path, details["input"], explanation, locate)


def model_at(model: type[BaseModel], path: KeyPath) -> type[BaseModel] | None:
    """Return the model class nested at ``path`` within ``model``, or None if there is none."""
    found: Any = model
    for part in path:
        if isinstance(part, int):
            found = next(iter(get_args(found)), None)
        elif BaseModel in getattr(found, "__mro__", ()) and part in found.model_fields:
            found = found.model_fields[part].annotation
        else:
            return None
        found = _unwrap_type(found)
    return found if isinstance(found, type) and BaseModel in found.__mro__ else None


def _unwrap_type(annotation: Any) -> Any:
    """Strip ``Annotated`` and ``Optional`` from a type annotation."""
    if get_origin(annotation) is Annotated:
        return _unwrap_type(get_args(annotation)[0])
    if get_origin(annotation) in (Union, types.UnionType):
        return _unwrap_type(next(kind for kind in get_args(annotation) if kind is not type(None)))
    return annotation


def _missing_key_hint(model: type[BaseModel], path: KeyPath) -> str:
    owner = model_at(model, path[:-1])
    field = owner.model_fields.get(str(path[-1])) if owner else None
    examples = field.examples if field else None
    return f"write {path[-1]}: {examples[0]}" if examples else f"write {path[-1]}: ..."


def format_problems(problems: list[Problem]) -> str:
    return "\n".join(map(str, problems))
