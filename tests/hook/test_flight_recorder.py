"""Workers get a flight recorder under the name that their own PyTorch reads."""

from __future__ import annotations

import os
import sys

import pytest

from procguard.hook.flight_recorder import turn_on

NEW = "TORCH_FR_BUFFER_SIZE"
OLD = "TORCH_NCCL_TRACE_BUFFER_SIZE"


@pytest.mark.parametrize(
    ("version", "given", "added"),
    [
        ("2.6.0+cu124", {}, {OLD: "2000"}),
        ("2.7.1", {NEW: "0"}, {OLD: "0"}),
        ("2.8.0", {}, {NEW: "2000"}),
        ("2.10.0a0", {}, {NEW: "2000"}),
        ("unknown", {}, {NEW: "2000"}),
        ("2.9.0", {NEW: "0"}, {}),
        ("2.9.0", {OLD: "50"}, {}),
    ],
)
def test_the_recorder_is_on_unless_the_user_has_set_its_size(version, given, added, tmp_path, monkeypatch):
    package = tmp_path / "torch"
    package.mkdir()
    (package / "__init__.py").write_text("raise AssertionError('imported')")
    (package / "version.py").write_text(f"__version__ = {version!r}")
    environment = dict(given)
    with monkeypatch.context() as patch:
        patch.syspath_prepend(tmp_path)
        patch.delitem(sys.modules, "torch", raising=False)
        patch.setattr(os, "environ", environment)
        turn_on()
    assert environment == given | added


def test_a_worker_has_the_size_before_its_script_starts(job):
    script = f"import os; print('size', os.getenv({NEW!r}) or os.getenv({OLD!r}))"
    assert "size 2000" in job.launch(script).finish()
