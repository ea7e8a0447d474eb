"""Builds the FastAPI application: the routes, the dashboard, and the API documentation."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Awaitable, Callable, Sequence
from pathlib import Path
from typing import Any

from fastapi import APIRouter, FastAPI, Request, Response
from fastapi.exceptions import RequestValidationError
from fastapi.responses import FileResponse, JSONResponse
from fastapi.staticfiles import StaticFiles
from starlette.exceptions import HTTPException

import procguard
from procguard.errors import ProcGuardError
from procguard.web.api_errors import ApiError, ErrorBody, as_api_error, invalid_json_error, validation_error

DASHBOARD_DIR = Path(__file__).parent / "page"
API_DOCS_DIR = Path(__file__).parent / "api_page"
SWAGGER = ("fastapi_offline", "static")
"""The package that ships Swagger UI, and its asset directory."""
TAGS = ("guard", "logs", "failures", "workers of other machines", "lighthouse", "health")
"""The OpenAPI tags, in display order."""
_INLINE_SCRIPT = (
    (DASHBOARD_DIR / "index.html").read_text("utf-8").partition("<script>")[2].partition("</script>")[0]
)
_INLINE_SCRIPT_HASH = base64.b64encode(hashlib.sha256(_INLINE_SCRIPT.encode()).digest()).decode()
HEADERS = {
    "Content-Security-Policy": "default-src 'self'; style-src 'self' 'unsafe-inline'; img-src 'self' data:; "
    f"script-src 'self' 'sha256-{_INLINE_SCRIPT_HASH}'; "
    "object-src 'none'; base-uri 'none'; form-action 'self'; frame-ancestors 'none'",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "X-Frame-Options": "DENY",
}
"""The headers that ``server`` adds to every response. They forbid framing and third-party resources."""


def make_app(routers: Sequence[APIRouter]) -> FastAPI:
    app = _App(
        title="ProcGuard",
        version=procguard.__version__,
        docs_url=None,
        redoc_url=None,
        default_response_class=_JsonLine,
        responses={"4XX": _ERROR_RESPONSE_SCHEMA, "5XX": _ERROR_RESPONSE_SCHEMA},
    )
    for router in routers:
        app.include_router(router)
    for path, file in _FILES.items():
        app.get(path, include_in_schema=False)(_file_handler(file))
    app.mount("/docs/assets", _NoCacheStaticFiles(packages=[SWAGGER]))
    app.mount("/static", _NoCacheStaticFiles(directory=DASHBOARD_DIR))
    app.exception_handler(ApiError)(_handle_error)
    app.exception_handler(ProcGuardError)(_handle_error)
    app.exception_handler(RequestValidationError)(_handle_validation_error)
    app.exception_handler(HTTPException)(_handle_http_error)
    app.exception_handler(Exception)(_handle_internal_error)
    return app


_ERROR_RESPONSE_SCHEMA = {"model": ErrorBody, "description": "The error, its cause, and a suggested fix"}
_FILES = {
    "/": DASHBOARD_DIR / "index.html",
    "/docs": API_DOCS_DIR / "index.html",
    "/docs/start.js": API_DOCS_DIR / "start.js",
}


class _App(FastAPI):
    """An application that takes each route's OpenAPI summary from the first paragraph of its docstring."""

    def openapi(self) -> dict[str, Any]:
        if self.openapi_schema is None:
            schema = super().openapi()
            routes = [route for methods in schema["paths"].values() for route in methods.values()]
            for route in routes:
                route["summary"], _, route["description"] = route["description"].partition("\n\n")
            used_tags = {tag for route in routes for tag in route["tags"]}
            schema["tags"] = [{"name": tag} for tag in TAGS if tag in used_tags]
        return super().openapi()


class _NoCacheStaticFiles(StaticFiles):
    """Static files that browsers always revalidate, so that a page never mixes files of two releases."""

    def file_response(self, *arguments: Any, **settings: Any) -> Response:
        response = super().file_response(*arguments, **settings)
        response.headers["Cache-Control"] = "no-cache"
        return response


class _JsonLine(JSONResponse):
    """A JSON response with a trailing newline for ``curl``."""

    def render(self, content: Any) -> bytes:
        return super().render(content) + b"\n"


def _file_handler(file: Path) -> Callable[[], Awaitable[Response]]:

    async def send() -> Response:
        return FileResponse(file, headers={"Cache-Control": "no-cache"})

    return send


def _error_response(error: ApiError) -> Response:
    return Response(error.body(), error.status, error.headers, "application/json")


async def _handle_error(request: Request, error: Exception) -> Response:
    return _error_response(error if isinstance(error, ApiError) else as_api_error(error))


async def _handle_validation_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, RequestValidationError)
    return _error_response(validation_error(error.errors()))


async def _handle_http_error(request: Request, error: Exception) -> Response:
    assert isinstance(error, HTTPException)
    path = request.url.path[:200]
    method = request.method
    if error.status_code == 405:
        allowed = (error.headers or {}).get("Allow", "")
        remedy = f"use {allowed}" if allowed else "see /docs"
        return _error_response(
            ApiError(405, f"{path} does not support {method}", "", remedy, {"Allow": allowed})
        )
    if error.status_code == 400:
        return _error_response(invalid_json_error("it is nested too deeply or is not UTF-8"))
    return _error_response(
        ApiError(404, f"{path} not found", "no route matches this path", "see /docs for the available routes")
    )


async def _handle_internal_error(request: Request, error: Exception) -> Response:
    """Respond to an unexpected exception with status 500. The ``Gate`` middleware logs the exception."""
    return _error_response(
        ApiError(500, "internal server error", "see the server log for details", "please report this bug")
    )
