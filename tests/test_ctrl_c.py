"""How ProcGuard's command-line programs handle Ctrl-C (SIGINT), at startup and while running."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator

import pytest

from procguard.system import ctrl_c
from tests.harness.process import REPOSITORY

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
SIGINT_ON_IMPORT = """
import os, signal, sys

class CtrlC:
    def find_spec(self, name, path=None, target=None):
        if name == wanted:
            os.kill(os.getpid(), signal.SIGINT)

sys.meta_path.insert(0, CtrlC())
"""
"""Code that sends SIGINT just before the module ``wanted`` is imported."""


def test_pyproject_declares_the_procguard_and_procguard_lighthouse_console_scripts() -> None:
    """This checks the parsing of pyproject.toml, which supplies the programs that the Ctrl-C tests run."""
    assert {"procguard", "procguard-lighthouse"} <= SCRIPTS.keys()


def interrupted(entry_point: str, interrupted_import: str, *arguments: str) -> tuple[int, str, str]:
    """Interrupt a command during the given import, and return its exit status, stdout and stderr."""
    program = f"wanted = {interrupted_import!r}\n{SIGINT_ON_IMPORT}\n{STARTS[entry_point]}"
    command = [sys.executable, "-c", program, *arguments]
    result = subprocess.run(command, check=False, cwd=REPOSITORY, capture_output=True, text=True, timeout=60)
    return result.returncode, result.stdout, result.stderr


@pytest.mark.parametrize("interrupted_import", ["option parser", "procguard.errors"])
@pytest.mark.parametrize("entry_point", STARTS)
def test_ctrl_c_during_startup_imports_exits_with_130_and_prints_nothing(
    entry_point: str, interrupted_import: str
) -> None:
    if interrupted_import == "option parser":
        interrupted_import = "argparse" if entry_point == "procguard-run" else "click"
    assert interrupted(entry_point, interrupted_import, "--version") == (130, "", "")


def test_ctrl_c_while_a_subcommand_is_imported_exits_with_130_and_prints_nothing() -> None:
    assert interrupted("procguard", "procguard.demo.command", "demo", "--help") == (130, "", "")


@pytest.fixture
def startup_sigint_handler() -> Iterator[None]:
    """Install the SIGINT handling that a command has at startup."""
    before = signal.signal(signal.SIGINT, signal.default_int_handler)
    ctrl_c.quiet_start()
    yield
    ctrl_c.restore_default()
    assert signal.signal(signal.SIGINT, before) is signal.default_int_handler


@pytest.mark.usefixtures("startup_sigint_handler")
def test_ctrl_c_in_a_running_command_runs_finally_blocks_and_exits_with_130() -> None:
    cleaned_up = False
    with pytest.raises(SystemExit) as result, ctrl_c.Interruptible():
        try:
            signal.raise_signal(signal.SIGINT)
        finally:
            cleaned_up = True
    assert (result.value.code, cleaned_up) == (130, True)


@pytest.mark.usefixtures("startup_sigint_handler")
def test_ctrl_c_in_a_running_command_raises_a_catchable_keyboard_interrupt() -> None:
    with ctrl_c.Interruptible(), pytest.raises(KeyboardInterrupt):
        signal.raise_signal(signal.SIGINT)


def test_sigint_stays_ignored_if_the_parent_process_ignored_it() -> None:
    before = signal.signal(signal.SIGINT, signal.SIG_IGN)
    try:
        ctrl_c.quiet_start()
        with ctrl_c.Interruptible():
            signal.raise_signal(signal.SIGINT)
    finally:
        assert signal.signal(signal.SIGINT, before) is signal.SIG_IGN
