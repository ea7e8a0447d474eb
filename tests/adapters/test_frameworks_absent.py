"""Importing a ProcGuard adapter fails with a ``pip install`` hint if its framework cannot be used.

An adapter is the package that integrates ProcGuard with Lightning, Accelerate or Transformers.
"""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.harness.waiting import DEADLINE_S


@pytest.mark.parametrize(
    ("adapter", "missing_modules"),
    [("lightning", "lightning"), ("accelerate", "accelerate"), ("transformers", "accelerate transformers")],
)
def test_importing_an_adapter_without_its_framework_fails_with_an_install_hint(
    adapter: str, missing_modules: str
) -> None:
    """A subprocess blocks the framework's modules in ``sys.modules``, as if they were not installed."""
    hide = f"sys.modules.update(dict.fromkeys({missing_modules.split()}))"
    assert "which is not installed" in import_error(adapter, hide)


@pytest.mark.parametrize(
    ("adapter", "version", "supported_versions"),
    [
        ("lightning", "2.5.6", "Lightning >=2.6"),
        ("accelerate", "1.2.1", "Accelerate >=1.3"),
        ("transformers", "4.57.1", "Transformers >=5.3"),
        ("transformers", "5.2.0", "Transformers >=5.3"),
    ],
)
def test_importing_an_adapter_with_an_unsupported_framework_version_names_both_versions(
    adapter: str, version: str, supported_versions: str
) -> None:
    """The import error states the supported version range and the installed version.

    The framework is a stub with only ``__version__``, so the check must precede any use of its API.
    """
    names = [adapter, "accelerate"]
    other = f"sys.modules.update(dict.fromkeys({names}, types.SimpleNamespace(__version__={version!r})))"
    assert f"{supported_versions}, but {version} is installed" in import_error(adapter, other)


def import_error(adapter: str, prepare: str) -> str:
    """Check that importing the adapter fails with an install hint, and return the last line of stderr."""
    program = f"import sys, types; {prepare}; import procguard.adapters.{adapter}"
    ended = subprocess.run(
        [sys.executable, "-c", program], capture_output=True, text=True, timeout=DEADLINE_S, check=False
    )
    assert ended.returncode == 1
    assert f"pip install '.[{adapter}]'" in ended.stderr
    return ended.stderr.splitlines()[-1]
