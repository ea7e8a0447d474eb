"""Parsing YAML configuration files, and finding the line number of a key for error messages.

``locate`` takes a key path, such as ``("list", 0, "name")``, and returns the file name and line number.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from procguard.config.problems import KeyPath
from procguard.config.yaml_file import YamlFile, read_yaml
from procguard.errors import ConfigError

TEXT = """# a comment
first: 1
list:
  - name: a
    deep: {x: 1,
           y: 2}
  - &b
    name: b
  - *b
  - plain
last:
"""


def read(directory: Path, text: str) -> YamlFile:
    path = directory / "f.yaml"
    path.write_text(text, encoding="utf-8")
    return read_yaml(path, hint="")


@pytest.fixture
def file(tmp_path: Path) -> YamlFile:
    return read(tmp_path, TEXT)


@pytest.mark.parametrize(
    ("path", "line"),
    [
        (("first",), 2),
        (("list",), 3),
        (("list", 0), 4),
        (("list", 0, "name"), 4),
        (("list", 0, "deep", "y"), 6),
        (("list", 1, "name"), 8),
        (("list", 2, "name"), 8),
        (("list", 3), 10),
        (("last",), 11),
    ],
)
def test_locate_returns_the_line_of_a_key_or_list_item(file: YamlFile, path: KeyPath, line: int) -> None:
    assert file.locate(path) == f"{file.path}, line {line}"


@pytest.mark.parametrize(
    ("path", "line"),
    [(("list", 0, "nothing"), 4), (("list", 9), 3), (("first", "x"), 2), (("nothing",), 2), ((), 2)],
)
def test_locate_returns_the_line_of_the_parent_for_a_missing_key(
    file: YamlFile, path: KeyPath, line: int
) -> None:
    assert file.locate(path) == f"{file.path}, line {line}"


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        (
            "a:\n\tb: 1\n",
            "line 2: found character '\\t' that cannot start any token; use spaces instead of tabs",
        ),
        ("a: @x\n", "line 1: found character '@' that cannot start any token; put the value in quotes"),
        ("a: b: c\n", "line 1: mapping values are not allowed here; quote"),
        (
            "a:\n- b: 1\n  c: 2\n d: 3\n",
            "line 4: expected <block end>, but found '<block mapping start>'; check",
        ),
        ("a: [b\n", "line 2: expected ',' or ']', but got '<stream end>'"),
    ],
)
def test_yaml_syntax_error_gives_the_line_number_and_a_hint_for_common_mistakes(
    tmp_path: Path, text: str, expected_text: str
) -> None:
    with pytest.raises(ConfigError, match=re.escape(expected_text)):
        read(tmp_path, text)


def test_an_empty_file_loads_as_an_empty_mapping_and_locate_returns_only_the_file_name(
    tmp_path: Path,
) -> None:
    path = tmp_path / "f.yaml"
    path.write_text("", encoding="utf-8")
    assert read_yaml(path, hint="") == YamlFile(path, {}, None)
    assert read_yaml(path, hint="").locate(("a",)) == str(path)


def test_locate_resolves_a_very_long_key_path_through_a_self_referencing_yaml_alias(tmp_path: Path) -> None:
    path = tmp_path / "f.yaml"
    path.write_text("a: &x [*x]\n", encoding="utf-8")
    assert read_yaml(path, hint="").locate(("a", *(0,) * 1000)) == f"{path}, line 1"


def test_yaml_merge_keys_fill_in_only_unset_keys_and_the_first_merged_mapping_wins(tmp_path: Path) -> None:
    """With ``<<: [*a, *b]``, a key that is set in both ``a`` and ``b`` takes its value from ``a``."""
    text = (
        "a: &a {x: 1, y: 1}\nb: &b {y: 2, z: 2}\nc: {<<: [*a, *b], z: 3}\nd: &d {<<: *a, w: 4}\ne: {<<: *d}\n"
    )
    content = read(tmp_path, text).content
    assert content["c"] == {"x": 1, "y": 1, "z": 3}
    assert content["e"] == {"x": 1, "y": 1, "w": 4}


@pytest.mark.parametrize(
    ("text", "expected_text"),
    [
        ("a: {<<: 5}", "line 1: <<"),
        ("a: &a {<<: *a}", "line 1: <<"),
        ("a: &a {x: 1}\nb: {<<: *a, y: 1, y: 2}", "line 2: the key y is already set"),
        (
            "a: &a {" + ", ".join(f"k{i}: 0" for i in range(400)) + "}\n"
            + "\n".join(f"m{i}: {{<<: *a}}" for i in range(400)),
            "100000",
        ),
    ],
)  # fmt: skip
def test_invalid_or_excessively_large_yaml_merges_are_rejected(
    tmp_path: Path, text: str, expected_text: str
) -> None:
    with pytest.raises(ConfigError, match=re.escape(expected_text)):
        read(tmp_path, text)


@pytest.mark.parametrize(
    "text",
    ["- a\n" * 250_000, "workers: [" + "1," * 500_000, "".join(f"k{n}: 1\n" for n in range(90_000))],
    ids=["block list", "flow list", "mapping"],
)
def test_oversized_list_or_mapping_is_rejected_before_the_rest_of_the_file_is_parsed(
    tmp_path: Path, text: str
) -> None:
    with pytest.raises(ConfigError, match=r"line 1: .*20000"):
        read(tmp_path, text + "@syntax error")


def test_large_files_get_the_same_content_line_numbers_and_errors_as_small_files(
    tmp_path: Path, file: YamlFile
) -> None:
    padding = "#" * 100_000
    large = read(tmp_path, TEXT + padding)
    assert large.content == file.content
    assert large.locate(("list", 0, "deep", "y")).endswith("line 6")
    with pytest.raises(ConfigError, match=r"line 12: .*first"):
        read(tmp_path, TEXT + "first: 2\n" + padding)
    with pytest.raises(ConfigError, match="nest"):
        read(tmp_path, "[" * 100_000)
