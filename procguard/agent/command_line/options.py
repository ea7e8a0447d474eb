"""Parses the command line of ``procguard-run``, with torchrun's option names and environment variables.

Everything after the script is passed to the script unchanged, except for a ``--`` that separates the two. As
in torchrun, a missing option falls back to the environment variable ``PET_<NAME>``.
"""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NoReturn

import procguard
from procguard.agent.command_line import slurm
from procguard.agent.command_line.option_table import HIDDEN, OPTIONS, Option
from procguard.agent.command_line.values import RawValue, flag
from procguard.errors import UsageError

OPTION_ENV_TEMPLATE = "PET_{}"
ABBREVIATIONS = {
    **{f"--{'checkpoint-'[:length]}": "--checkpoint-dir" for length in range(1, len("checkpoint-") + 1)},
    **{f"--{'keep-'[:length]}": "--keep-checkpoints" for length in range(1, len("keep-") + 1)},
    "--a": "--auto-prepare",
    "--h": "--help",
    "--no-": "--no-python",
    "--no_": "--no-python",
    "--p": "--progress-timeout",
    "--pr": "--progress-timeout",
    "--re": "--redirects",
    "--w": "--workers-stop-timeout",
}
"""Option prefixes that ``argparse`` would reject as ambiguous, and the options that they stand for.

They are kept for compatibility: torchrun or an earlier ProcGuard release accepts each of them.
"""
DESCRIPTION = """\
Launch distributed workers, restart them after a failure, and report its cause.
Accepts torchrun's options and does not require PyTorch. Add these options for your kind of script:

  Transformers, TRL or Lightning, unchanged   --checkpoint-dir DIR --auto-prepare
  Your own loop with Checkpointer             --checkpoint-dir DIR
  Your own loop with prepare(), on replicas   --checkpoint-dir DIR --replicas 2
  Saves its own checkpoints, unchanged        --max-restarts 3"""
EPILOG = """\
examples:
  procguard-run --nproc-per-node 4 train.py --epochs 10
  procguard-run --nproc-per-node gpu --max-restarts 3 --log-dir logs --tee 3 train.py
  procguard-run --replicas 2 --nproc-per-node 2 train.py
  procguard-run -m my_package.train

Every option can be set with an environment variable, such as PET_NPROC_PER_NODE=4, and accepts underscores
in place of dashes. Press Ctrl-C once to stop the workers gracefully, or twice to kill them.

exit codes:
  0        all workers succeeded
  2        invalid command line
  93       a worker exited with 93 to prevent a restart
  94       this node cannot run the workers and left the job
  128 + N  signal N terminated procguard-run or the first failed worker
  200      the rendezvous timed out or the lighthouse is unreachable; retry the command
  other    the exit code of the first failed worker, or 1 for a hang or a failure on another node
"""


class _Parser(argparse.ArgumentParser):
    """Raises ``UsageError`` instead of printing the usage and exiting."""

    def error(self, message: str) -> NoReturn:
        raise UsageError(f"{message}. See {self.prog} --help.")


@dataclass(frozen=True, slots=True)
class CommandLine:
    """The parsed command line.

    ``options`` is keyed by names such as ``nproc_per_node``. ``given`` names the options that were set
    explicitly, by ``--from-slurm`` or by ``--accelerate-config``.
    """

    script: str
    arguments: tuple[str, ...]
    options: Mapping[str, Any]
    given: frozenset[str]
    raw_values: Mapping[str, RawValue] = field(default_factory=dict)


def parse(arguments: Sequence[str], environment: Mapping[str, str]) -> CommandLine:
    """Parse the command line. ``--help`` and ``--version`` exit the program.

    Raises:
        UsageError: the command line is invalid.
    """
    arguments = list(arguments)
    at = _script_index(arguments)
    parsed = vars(parser().parse_args([*map(_normalize_option, arguments[:at]), *arguments[at : at + 1]]))
    if parsed["script"] is None:
        raise UsageError("SCRIPT is required. Add it after the options, for example: procguard-run train.py")
    given = _explicit_options(parsed, environment)
    options = {option.dest: _parse_value(option, given.get(option.dest)) for option in OPTIONS}
    if options["from_slurm"]:
        for dest, found in slurm.defaults(options, frozenset(given), environment).items():
            given.setdefault(dest, found)
        options = {option.dest: _parse_value(option, given.get(option.dest)) for option in OPTIONS}
    options["warm_restart"] = _warm_restart(options, given)
    if arguments[at + 1 : at + 2] == ["--"] and "--" not in arguments[:at]:
        at += 1
    return CommandLine(parsed["script"], tuple(arguments[at + 1 :]), options, frozenset(given), given)


def with_defaults(line: CommandLine, defaults: Mapping[str, RawValue]) -> CommandLine:
    """Set the options that ``line`` leaves open, as if the user had given them."""
    added = {
        option.dest: _parse_value(option, defaults[option.dest])
        for option in OPTIONS
        if option.dest in defaults and option.dest not in line.given
    }
    raw_values = {**defaults, **line.raw_values}
    return replace(
        line, options={**line.options, **added}, given=frozenset(raw_values), raw_values=raw_values
    )


def _warm_restart(options: Mapping[str, Any], given: Mapping[str, RawValue]) -> Any:
    """Return the packages to preload, whether to restart warm, or None to let the launcher choose."""
    if options["no_warm_restart"]:
        return False
    return options["preload"] or (options["warm_restart"] if "warm_restart" in given else None)


def _explicit_options(parsed: Mapping[str, Any], environment: Mapping[str, str]) -> dict[str, RawValue]:
    """Return the options that are set on the command line or in the environment."""
    given = {}
    for option in OPTIONS:
        raw = RawValue(f"--{option.name}", parsed[option.dest])
        if raw.value in (None, False):
            name = OPTION_ENV_TEMPLATE.format(option.dest.upper())
            raw = RawValue(name, environment.get(name) or None)
        if raw.value is not None:
            given[option.dest] = raw
    return given


def _parse_value(option: Option, raw: RawValue | None) -> Any:
    source, value = raw or RawValue(f"--{option.name}", None)
    try:
        if option.parse is None:
            return value if isinstance(value, bool) else flag(value or "0")
        found = option.default if value is None else value
        return None if found is None else option.parse(found)
    except UsageError as error:
        raise UsageError(f"{source}: {error}") from None


def parser() -> argparse.ArgumentParser:
    """Build the parser for everything before the script's own arguments."""
    result = _Parser(
        prog="procguard-run",
        usage="procguard-run [OPTIONS] SCRIPT [SCRIPT_ARGS...]",
        description=DESCRIPTION,
        epilog=EPILOG,
        formatter_class=partial(argparse.RawDescriptionHelpFormatter, max_help_position=34, width=110),
        add_help=False,
    )
    groups: dict[str, Any] = {HIDDEN: result}
    for option in OPTIONS:
        if option.group not in groups:
            groups[option.group] = result.add_argument_group(option.group)
        more = {"action": "store_true"} if option.parse is None else {"metavar": option.metavar}
        shown = option.help or argparse.SUPPRESS
        groups[option.group].add_argument(*option.names, dest=option.dest, help=shown, **more)
    other = result.add_argument_group("other")
    other.add_argument("-h", "--help", action="help", help="Show this message and exit.")
    other.add_argument(
        "--version",
        action="version",
        version=f"procguard-run {procguard.__version__}",
        help="Show the version and exit.",
    )
    result.add_argument("script", nargs="?", help=argparse.SUPPRESS)
    return result


def _normalize_option(word: str) -> str:
    """Expand abbreviations, and convert ``--nproc_per_node=4`` to ``--nproc-per-node=4``."""
    name, equals, value = word.partition("=")
    name = ABBREVIATIONS.get(name, name)
    return f"{name.replace('_', '-')}{equals}{value}" if name.startswith("--") else word


def _script_index(arguments: Sequence[str]) -> int:
    """Return the index of the script: the first argument that is neither an option nor an option's value.

    Later arguments must be hidden from argparse, which would consume the script's own options.
    """
    takes_value = {name: option.parse is not None for option in OPTIONS for name in option.names}
    words: Iterator[tuple[int, str]] = iter(enumerate(arguments))
    for at, written in words:
        word = _normalize_option(written)
        if word == "--":
            return at + 1
        if not word.startswith("-") or word == "-":
            return at
        if "=" in word or (not word.startswith("--") and len(word) > len("-r")):
            continue  # the value is attached to the option, as in --tee=3 or -r3
        meant = [word] if word in takes_value else [name for name in takes_value if name.startswith(word)]
        if any(takes_value[name] for name in meant):
            next(words, None)
    return len(arguments)
