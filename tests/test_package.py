"""The package's version and exports, and the Makefile's help."""

from __future__ import annotations

import re
import subprocess
import sys

import pytest

import procguard
from tests.harness.process import REPOSITORY
from tests.test_ctrl_c import SCRIPTS, STARTS


def output(*command):
    return subprocess.check_output(command, cwd=REPOSITORY, text=True, timeout=60)


@pytest.mark.slow
@pytest.mark.parametrize("script", SCRIPTS)
def test_every_command_prints_the_version(script):
    assert output(sys.executable, "-c", STARTS[script], "--version").split()[-1] == procguard.__version__


def test_the_changelog_has_a_section_for_the_version():
    (version,) = re.findall(r'^version = "(.+)"$', (REPOSITORY / "pyproject.toml").read_text(), re.M)
    assert version in re.findall(r"^## (\S+)", (REPOSITORY / "CHANGELOG.md").read_text(), re.M)


def test_the_package_exports_the_checkpointer():
    pytest.importorskip("torch")
    from procguard import Checkpointer
    from procguard.adapters import torch as adapter

    assert Checkpointer is adapter.Checkpointer


def test_a_star_import_needs_no_pytorch():
    program = "import sys; from procguard import *; print('torch' in sys.modules)"
    assert output(sys.executable, "-c", program) == "False\n"


def test_make_help_lists_every_target():
    targets = re.findall(r"^([a-z-]+):", (REPOSITORY / "Makefile").read_text(), re.M)
    assert re.findall(r"^make (\S+) +\S", output("make", "help"), re.M) == targets
