"""Formatting tables and truncating text for a terminal, where a character can be 0, 1 or 2 columns wide."""

from __future__ import annotations

import pytest
from rich.cells import cell_len

from procguard.system.text import abridge, display_width, table, truncate

NAMES = ["plain", "\u8bad\u7ec3", "cafe\u0301", "\U0001f525", "\uff21"]


def test_table_cells_with_wide_combining_or_escaped_characters_align():
    lines = list(table([(name, name, "end") for name in [*NAMES, "\x1b[2J\n"]], right=[1]))
    assert len({cell_len(line) for line in lines}) == 1


def test_table_escapes_control_characters_and_prints_rich_markup_tags_literally():
    assert list(table([("\x1b[2J\n", "[bold]x[/bold]")], indent="")) == [r"\x1b[2J\n  [bold]x[/bold]"]


@pytest.mark.parametrize("name", NAMES)
def test_truncated_text_fills_but_does_not_exceed_the_width(name):
    assert truncate(name, cell_len(name)) == name
    assert display_width(truncate(name * 50, 8)) in (7, 8)


@pytest.mark.parametrize(
    ("text", "expected"),
    [("x" * 30, "x" * 30), ("x" * 31, "x" * 27 + "..."), ("word " * 9, "word word word word word...")],
)
def test_abridge_marks_its_cut_and_prefers_to_cut_between_words(text, expected):
    assert abridge(text, 30) == expected
