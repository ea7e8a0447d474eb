"""Without Lightning or Transformers, or with another version of them, their adapters say what to install."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.client.fakes import DEADLINE_S


@pytest.mark.parametrize(
    ("adapter", "absent"),
    [("lightning", "lightning"), ("accelerate", "accelerate"), ("transformers", "accelerate transformers")],
)
def test_an_absent_one(adapter: str, absent: str) -> None:
    """As a machine without them would say it."""
    hide = f"sys.modules.update(dict.fromkeys({absent.split()}))"
    assert "which is not installed" in refusal(adapter, hide)


@pytest.mark.parametrize(
    ("adapter", "version", "made_for"),
    [
        ("lightning", "2.5.6", "Lightning >=2.6,<3"),
        ("lightning", "3.0.0", "Lightning >=2.6,<3"),
        ("accelerate", "1.2.1", "Accelerate >=1.3,<2"),
        ("transformers", "4.57.1", "Transformers 5"),
        ("transformers", "6.0.0.dev0", "Transformers 5"),
    ],
)
def test_another_version(adapter: str, version: str, made_for: str) -> None:
    """Before anything of it is used, which may not be there."""
    names = [adapter, "accelerate"]
    other = f"sys.modules.update(dict.fromkeys({names}, types.SimpleNamespace(__version__={version!r})))"
    assert f"{made_for}, but {version} is installed" in refusal(adapter, other)


def refusal(adapter: str, prepare: str) -> str:
    """The last line of an import that fails, which names the remedy."""
    program = f"import sys, types; {prepare}; import procguard.adapters.{adapter}"
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert ended.returncode == 1
    assert f"pip install 'procguard[{adapter}]'" in ended.stderr
    return ended.stderr.splitlines()[-1]
