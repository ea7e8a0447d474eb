"""Serializes responses directly with pydantic, bypassing FastAPI's response validation."""

from __future__ import annotations

from typing import Any

from fastapi import Response
from pydantic import TypeAdapter

_ANY: TypeAdapter[Any] = TypeAdapter(Any)


def as_json(value: Any) -> bytes:
    """Serialize a value as compact JSON. Dataclasses and enums are supported."""
    return _ANY.dump_json(value, warnings=False)


def json_answer(value: Any) -> Response:
    """Return a JSON response, with a trailing newline for ``curl``."""
    return Response(as_json(value) + b"\n", media_type="application/json")
