"""Command-line parsing in ``procguard-run``, which accepts the same options as torchrun."""

from __future__ import annotations

import re
from typing import Any

import pytest

from procguard.agent.command_line.options import parse, parser
from procguard.agent.workers.logs import Std
from procguard.errors import UsageError


def options(*argv: str, **variables: str) -> dict[str, Any]:
    return dict(parse([*argv, "train.py"], variables).options)


def test_arguments_after_the_script_are_passed_to_the_script() -> None:
    arguments = ("--nproc-per-node", "7", "-m", "--help", "--master", "--", "--a_b=c")
    line = parse(["--nproc_per_node", "2", "--tee=3", "train.py", *arguments], {})
    assert (line.script, line.arguments) == ("train.py", arguments)
    assert line.options["nproc_per_node"] == 2
    assert line.given == {"nproc_per_node", "tee"}


@pytest.mark.parametrize(
    "argv", [["--max-restarts", "3"], ["--max_restarts=3"], ["--max-r", "3"], ["--max_rest", "3"]]
)
def test_an_option_can_be_spelled_with_dashes_or_underscores_and_can_be_abbreviated(argv: list[str]) -> None:
    assert options(*argv)["max_restarts"] == 3


def test_short_options_are_parsed_and_a_double_dash_separates_them_from_the_script() -> None:
    line = parse(["-r3", "-t", "0:1,1:2", "-m", "--", "package.train", "x"], {})
    assert (line.script, line.arguments) == ("package.train", ("x",))
    assert line.options["redirects"] is Std.ALL
    assert line.options["tee"] == {0: Std.OUT, 1: Std.ERR}
    assert line.options["module"] is True


def test_pet_environment_variables_set_the_options_that_the_command_line_omits() -> None:
    """As in torchrun, ``PET_<OPTION>`` sets an option unless the command line overrides it."""
    found = options("--max-restarts", "1", PET_MAX_RESTARTS="5", PET_NNODES="1:4", PET_STANDALONE="1")
    assert (found["max_restarts"], found["nnodes"], found["standalone"]) == (1, (1, 4), True)


@pytest.mark.parametrize(
    ("argv", "message"),
    [
        (["--nnodes", "4:1"], "--nnodes: '4:1'"),
        (["--nnodes", "two"], "--nnodes: 'two'"),
        (["--nproc-per-node", "0"], "--nproc-per-node: '0'"),
        (["--max-restarts", "-1"], "--max-restarts"),
        (["--tee", "4"], "--tee: '4'"),
        (["--shutdown-timeout", "nan"], "--shutdown-timeout: 'nan'"),
        (["--master-port", "70000"], "--master-port: '70000'"),
        (["--numa-binding", "near"], "--numa-binding: 'near'"),
        (["--signals-to-handle", "SIGBOO"], "'SIGBOO'"),
        (["--signals-to-handle", "KILL"], "--signals-to-handle: KILL"),
        (["--master", "a"], "--master could match --master-addr, --master-port"),
        (["--bogus"], "--bogus"),
    ],
)
def test_a_usage_error_names_the_option_and_the_value(argv: list[str], message: str) -> None:
    with pytest.raises(UsageError) as raised:
        options(*argv)
    assert message in str(raised.value)


def test_an_invalid_environment_variable_is_named_in_the_error() -> None:
    with pytest.raises(UsageError, match="PET_NPROC_PER_NODE: 'many'"):
        options(PET_NPROC_PER_NODE="many")


def test_a_missing_script_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match="SCRIPT"):
        parse(["--standalone"], {})


def test_help_lines_have_at_most_112_characters_and_max_restarts_is_listed_once() -> None:
    text = parser().format_help()
    assert max(map(len, text.splitlines())) <= 112
    assert text.count("\n  --max-restarts ") == 1


def test_help_begins_with_the_options_that_most_jobs_need() -> None:
    first_group = parser().format_help().partition("options that most jobs need:\n")[2].partition("\n\n")[0]
    names = [
        "nproc-per-node",
        "nnodes",
        "checkpoint-dir",
        "auto-prepare",
        "rehearse",
        "replicas",
        "max-restarts",
    ]
    assert re.findall(r"(?m)^  --([\w-]+)", first_group) == names
    assert re.findall(r"(?m)^  --([\w-]+)", parser().format_help())[: len(names)] == names
