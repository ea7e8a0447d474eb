"""Parsing, error messages, and precedence of the ``.env`` files that set a worker's environment variables.

A worker's configuration lists these files under ``env_file`` and can also set variables inline under ``env``.
"""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.config import ConfigLoader
from procguard.config.env_file import FILE_BYTES_MAX, parse_env_text, read_env_file
from procguard.config.worker import parse_worker
from procguard.errors import UsageError


@pytest.mark.parametrize(
    ("text", "variables"),
    [
        ("", {}),
        ("\n  \n# A=1\n   # B=2\n", {}),
        ("A=1\nB=two words  \nC=", {"A": "1", "B": "two words", "C": ""}),
        ("export A=1\n  export\tB = 2", {"A": "1", "B": "2"}),
        ("export=1", {"export": "1"}),
        ("A=1 # one\nB= # none\nC=#1\nD=a#b", {"A": "1", "B": "", "C": "#1", "D": "a#b"}),
        ("""A='a "b" $c \\n # d' # e""", {"A": 'a "b" $c \\n # d'}),
        (r'''A="x\ty\nz \"q\" \\ \$5 \d"''', {"A": 'x\ty\nz "q" \\ $5 \\d'}),
        ("KEY='-----BEGIN\nabc\n-----END'\nB=2", {"KEY": "-----BEGIN\nabc\n-----END", "B": "2"}),
        ("""A=it's\nB={"a": 1}\nC=x=y==""", {"A": "it's", "B": '{"a": 1}', "C": "x=y=="}),
        ("A=1\nA=2", {"A": "2"}),
        ("A=${HOME}/$x", {"A": "${HOME}/$x"}),
    ],
)
def test_valid_env_file_syntax_is_parsed_into_the_expected_variables(
    text: str, variables: dict[str, str]
) -> None:
    assert parse_env_text(text) == (variables, [])


@pytest.mark.parametrize(
    ("text", "line", "expected_error"),
    [
        ("A=1\n\nsecret", 3, "expected NAME=value"),
        ("# x\n1A=secret", 2, "expected NAME=value"),
        ("=secret", 1, "expected NAME=value"),
        ("K='a\nb'\nA B=secret", 3, "expected NAME=value"),
        ("A=1\nB='secret", 2, "unterminated quote"),
        ('A="secret\\"', 1, "unterminated quote"),
        ("A='1'secret", 1, "unexpected text"),
    ],
)
def test_syntax_error_gives_the_line_number_without_revealing_the_line_content(
    text: str, line: int, expected_error: str
) -> None:
    variables, [message] = parse_env_text(text + "\nLAST=1")
    assert message.startswith(f"has an error on line {line}: {expected_error}")
    assert "secret" not in message
    assert variables["LAST"] == "1", "parsing continues after the error"


@given(st.dictionaries(st.from_regex(r"[A-Za-z_][A-Za-z0-9_]{0,5}", fullmatch=True), st.text()))
def test_any_escaped_value_in_double_quotes_is_parsed_back_unchanged(variables: dict[str, str]) -> None:
    variables = {name: value.replace("\0", "").replace("\r", "") for name, value in variables.items()}
    escaped = {
        n: v.replace("\\", "\\\\").replace('"', '\\"').replace("$", "\\$") for n, v in variables.items()
    }
    assert parse_env_text("\n".join(f'{name}="{value}"' for name, value in escaped.items())) == (
        variables,
        [],
    )


@given(st.text(alphabet="A=#'\"\\ \n$x\t"))
def test_parser_does_not_lose_the_last_line_after_arbitrary_malformed_input(text: str) -> None:
    variables, _ = parse_env_text(f"{text}\n'\n\"\nLAST=1")
    assert variables.get("LAST") == "1" or "LAST=1" in "".join(variables.values())


def test_bom_and_crlf_are_accepted_and_binary_or_oversized_files_are_rejected(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_bytes(b"\xef\xbb\xbfA=1\r\nB='2\r\n3'\r\n")
    assert read_env_file(path) == ({"A": "1", "B": "2\n3"}, [])
    path.write_bytes(b"A=1\nB=\xff")
    variables, [error] = read_env_file(path)
    assert (variables, "line 2" in error, "UTF-8" in error) == ({}, True, True)
    path.write_bytes(b"A=1\nB=\0")
    assert all(part in read_env_file(path)[1][0] for part in ("line 2", "NUL"))
    path.write_bytes(b"#" * (FILE_BYTES_MAX + 1))
    assert "larger than" in read_env_file(path)[1][0]


def test_inline_env_overrides_env_files_and_later_files_override_earlier_ones(tmp_path: Path) -> None:
    (tmp_path / "sub").mkdir()
    (tmp_path / "one.env").write_text("A=one\nB=one\nC=one")
    (tmp_path / "sub" / "two.env").write_text("B=two\nC=two")
    config = tmp_path / "guard.yaml"
    config.write_text(
        "workers:\n"
        "- {worker_id: a, command: 'true', env_file: [one.env, '${SUB}/two.env'], env: {C: 3}}\n"
        "- {worker_id: b, command: 'true', env_file: one.env}\n"
    )
    a, b = ConfigLoader(config, {"SUB": "sub"}).load().workers
    assert a.env == {"A": "one", "B": "two", "C": "3"}
    assert a.env_file == (str(tmp_path / "one.env"), str(tmp_path / "sub" / "two.env"))
    assert b.env == {"A": "one", "B": "one", "C": "one"}


def test_every_env_file_error_is_reported_with_its_config_line_number(tmp_path: Path) -> None:
    """Syntax errors also give the line number in the ``.env`` file.

    With checks against the local machine disabled, only an ``env_file`` value of the wrong type is reported.
    """
    (tmp_path / "x.env").write_text("A=1\nhello\n\nB='")
    config = tmp_path / "g.yaml"
    config.write_text(
        "workers:\n- worker_id: a\n  command: 'true'\n  env_file:\n  - x.env\n  - y.env\n"
        "- {worker_id: b, command: 'true', env_file: .}\n"
        "- {worker_id: c, command: 'true', env_file: '${NOPE}/x'}\n"
        "- {worker_id: d, command: 'true', env_file: 5}\n"
    )
    message = [str(problem) for problem in ConfigLoader(config, {}).check()[1]]
    assert [line.partition(" = ")[0] for line in message] == [
        f"{config}, line 5: workers[0].env_file[0]",
        f"{config}, line 5: workers[0].env_file[0]",
        f"{config}, line 6: workers[0].env_file[1]",
        f"{config}, line 7: workers[1].env_file",
        f"{config}, line 8: workers[2].env_file",
        f"{config}, line 9: workers[3].env_file",
    ]
    assert [line.partition("' ")[2].partition(";")[0] for line in message[:4]] == [
        "has an error on line 2: expected NAME=value",
        "has an error on line 4: unterminated quote",
        "does not exist",
        "is not a file",
    ]
    elsewhere, problems = ConfigLoader(config, {"NOPE": "/x"}, look_at_machine=False).check()
    assert elsewhere is None
    assert [problem.key for problem in problems] == ["workers[3].env_file"]


def test_check_config_command_prints_environment_variable_names_but_not_their_values(tmp_path: Path) -> None:
    (tmp_path / ".env").write_text("TOKEN=secret")
    config = tmp_path / "g.yaml"
    config.write_text("workers: [{worker_id: a, command: 'true', env_file: .env}]")
    command = [sys.executable, "-m", "procguard.main", "check-config", str(config), "--json"]
    done = subprocess.run(command, capture_output=True, text=True, check=True)
    assert json.loads(done.stdout)["config"]["workers"][0]["env"] == ["TOKEN"]
    assert "secret" not in done.stdout


def test_env_file_applies_to_workers_registered_from_python(tmp_path: Path) -> None:
    path = tmp_path / ".env"
    path.write_text("A=1\nB=1")
    entry = {"command": "true", "env_file": str(path), "env": {"B": "2"}}
    assert parse_worker("a", entry).env == {"A": "1", "B": "2"}
    path.write_text("A")
    with pytest.raises(
        UsageError, match=r"a: env_file = '.*\.env' has an error on line 1: expected NAME=value"
    ):
        parse_worker("a", entry)
