"""Extracts code blocks from the documentation."""

from __future__ import annotations

import re

from tests.harness.process import REPOSITORY


def text_of(page: str) -> str:
    return (REPOSITORY / page).read_text(encoding="utf-8")


def code_blocks(page: str, language: str, *, before: str | None = None) -> list[str]:
    """Return the page's blocks in this language, or only those above the heading ``before``."""
    text = text_of(page)
    if before is not None:
        text = text[: text.index(f"\n{before}\n")]
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
