"""These jobs have no lighthouse, so they use the plain ``job`` fixture, not the parent directory's."""

from __future__ import annotations

from tests.conftest import job  # noqa: F401
