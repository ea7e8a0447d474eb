"""``procguard selftest`` on emulated GPUs."""

from __future__ import annotations

import pytest

from tests.selftest.running import selftest

pytestmark = pytest.mark.release


@pytest.mark.parametrize("gpus", [1, 2, 4])
def test_the_selftest_passes(gpus, tmp_path, monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", ",".join(map(str, range(gpus))))
    code, report = selftest(tmp_path, "--compile-backend=none", trainer="tests.cuda.selftest_trainer")
    assert (code, report["gpus"]) == (0, ["Emulated GPU"] * gpus)
    assert "NCCL" in report["checks"][0]["detail"]
    assert {each["check"] for each in report["checks"] if each["status"] != "ok"} == {"compiled"}
    assert sum(each["check"] == "other GPUs" for each in report["checks"]) == (3 if gpus > 1 else 0)
