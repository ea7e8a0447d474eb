"""Error responses of the HTTP API. The body is ``{"error": {"what": ..., "why": ..., "remedy": ...}}``."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from pydantic import BaseModel

from procguard.errors import Conflict, GuardError, LighthouseError, NotRegistered, UsageError

VALIDATION_ERRORS_SHOWN_MAX = 10


class Fault(BaseModel):
    """What went wrong, in plain text; ``why`` and ``remedy`` may be empty."""

    what: str
    why: str
    remedy: str


class ErrorBody(BaseModel):
    """The body of every response with a status of 400 or higher."""

    error: Fault


class ApiError(Exception):
    """Raise this in a route to send an error response."""

    def __init__(
        self, status: int, what: str, why: str = "", remedy: str = "", headers: dict[str, str] | None = None
    ) -> None:
        super().__init__(what)
        self.status = status
        self.fault = Fault(what=what, why=why, remedy=remedy)
        self.headers = headers or {}

    def body(self) -> bytes:
        """Return the JSON body, with a trailing newline for ``curl``."""
        return ErrorBody(error=self.fault).model_dump_json().encode() + b"\n"


_STATUSES: tuple[tuple[type[Exception], int, str], ...] = (
    (NotRegistered, 410, "the launcher is not registered"),
    (Conflict, 409, "the resource is in use"),
    (UsageError, 422, "the request is invalid"),
    (LighthouseError, 502, "the lighthouse request failed"),
    (GuardError, 503, "the guard is unavailable"),
)
"""The HTTP status for each exception type. The first matching row wins."""


def as_api_error(error: Exception, status: int | None = None) -> ApiError:
    """Convert an exception to an ``ApiError``. By default, ``status`` depends on the exception's type.

    A message of the form "problem; suggested fix" is split at its last semicolon into ``what`` and
    ``remedy``.
    """
    why = ""
    if status is None:
        matches = ((code, text) for kind, code, text in _STATUSES if isinstance(error, kind))
        status, why = next(matches, (500, ""))
    what, _, remedy = str(error).rpartition("; ")
    return ApiError(status, what, why, remedy) if what else ApiError(status, remedy, why)


def validation_error(errors: Sequence[Any]) -> ApiError:
    """Convert pydantic's validation errors to a 422 error."""
    if errors[0]["type"] == "json_invalid":
        place = errors[0]["loc"][-1]
        why = errors[0].get("ctx", {}).get("error", "")
        return invalid_json_error(f"{why}, character {place}")
    found = [
        f"{'.'.join(map(str, error['loc']))}: {error['msg']}"
        for error in errors[:VALIDATION_ERRORS_SHOWN_MAX]
    ]
    what = "invalid request body or parameter"
    return ApiError(422, what, "; ".join(found), "see /docs for the request schema")


def invalid_json_error(why: str) -> ApiError:
    return ApiError(422, "the body is not valid JSON", why, "see /docs for the request schema")
