"""The framework adapters report what to install if their framework is missing or has another version."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.client.fakes import DEADLINE_S


@pytest.mark.parametrize(
    ("adapter", "absent"),
    [("lightning", "lightning"), ("accelerate", "accelerate"), ("transformers", "accelerate transformers")],
)
def test_a_missing_framework_is_reported(adapter: str, absent: str) -> None:
    """Hiding the modules simulates a machine on which they are not installed."""
    hide = f"sys.modules.update(dict.fromkeys({absent.split()}))"
    assert "which is not installed" in import_error(adapter, hide)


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
def test_an_unsupported_version_is_reported(adapter: str, version: str, made_for: str) -> None:
    """The version check must run before the adapter uses any API that this version may lack."""
    names = [adapter, "accelerate"]
    other = f"sys.modules.update(dict.fromkeys({names}, types.SimpleNamespace(__version__={version!r})))"
    assert f"{made_for}, but {version} is installed" in import_error(adapter, other)


def import_error(adapter: str, prepare: str) -> str:
    """Check that importing the adapter fails with an install hint, and return the last line of stderr."""
    program = f"import sys, types; {prepare}; import procguard.adapters.{adapter}"
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert ended.returncode == 1
    assert f"pip install 'procguard[{adapter}]'" in ended.stderr
    return ended.stderr.splitlines()[-1]
