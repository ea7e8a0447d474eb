"""Ctrl-C at any moment of a command's start: no traceback, exit status 130."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from procguard.system import ctrl_c

REPOSITORY = Path(__file__).parent.parent
_SCRIPTS = (
    (REPOSITORY / "pyproject.toml").read_text().partition("[project.scripts]\n")[2].partition("\n\n")[0]
)
SCRIPTS = dict(re.findall(r'^([\w-]+) = "([\w.:]+)"$', _SCRIPTS, re.M))
STARTS = {
    name: "from {} import {}; {}()".format(*at.split(":"), at.split(":")[1]) for name, at in SCRIPTS.items()
}
STARTS |= {
    f"python -m {module}": f"import runpy; runpy.run_module({module!r}, run_name='__main__', alter_sys=True)"
    for module in ("procguard.main", "procguard.lighthouse.cli")
}
STRIKING = """
import os, signal, sys

class CtrlC:
    def find_spec(self, name, path=None, target=None):
        if name == wanted:
            os.kill(os.getpid(), signal.SIGINT)

sys.meta_path.insert(0, CtrlC())
"""
"""Presses it when a module is about to be imported."""


def test_the_scripts_are_found() -> None:
    assert {"procguard", "procguard-lighthouse"} <= SCRIPTS.keys()


def struck(start: str, imported: str, *arguments: str) -> tuple[int, str, str]:
    """Exit status, stdout and stderr."""
    program = f"wanted = {imported!r}\n{STRIKING}\n{STARTS[start]}"
    command = [sys.executable, "-c", program, *arguments]
    ended = subprocess.run(command, check=False, cwd=REPOSITORY, capture_output=True, text=True, timeout=60)
    return ended.returncode, ended.stdout, ended.stderr


@pytest.mark.parametrize("imported", ["its flags", "procguard.errors"])
@pytest.mark.parametrize("start", STARTS)
def test_while_it_imports(start: str, imported: str) -> None:
    if imported == "its flags":
        imported = "argparse" if start == "procguard-run" else "click"
    assert struck(start, imported, "--version") == (130, "", "")


def test_while_a_subcommand_is_imported() -> None:
    assert struck("procguard", "procguard.demo.command", "demo", "--help") == (130, "", "")


@pytest.fixture
def quiet() -> Iterator[None]:
    """This process as it is at a command's start."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    ctrl_c.quiet_start()
    yield
    ctrl_c.as_ever()
    assert signal.signal(signal.SIGINT, before) is signal.default_int_handler


@pytest.mark.usefixtures("quiet")
def test_at_work_a_command_may_tidy_up_and_then_ends_with_the_same_status() -> None:
    tidy = False
    with pytest.raises(SystemExit) as ended, ctrl_c.Working():
        try:
            signal.raise_signal(signal.SIGINT)
        finally:
            tidy = True
    assert (ended.value.code, tidy) == (130, True)


@pytest.mark.usefixtures("quiet")
def test_a_command_may_make_ctrl_c_its_regular_end() -> None:
    with ctrl_c.Working(), pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def test_one_that_was_started_to_ignore_it_does() -> None:
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        ctrl_c.quiet_start()
        with ctrl_c.Working():
            signal.raise_signal(signal.SIGINT)
    finally:
        assert signal.signal(signal.SIGINT, before) is signal.SIG_IGN
