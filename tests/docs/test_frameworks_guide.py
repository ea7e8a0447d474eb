"""Runs the Lightning, Transformers, and Accelerate scripts of docs/guides/frameworks.md with one replica."""

from __future__ import annotations

import runpy
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.docs.pages import code_blocks
from tests.lighthouse.running import Lighthouse

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore"),
]  # the frameworks emit many unrelated warnings


@pytest.mark.release
@pytest.mark.parametrize("script_number", [1, 2, 3], ids=["lightning", "transformers", "accelerate"])
def test_framework_script_reduces_the_loss(
    script_number: int, request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    package = request.node.callspec.id
    if find_spec(package) is None:
        pytest.skip(f"{package} is not installed: pip install '.[{package}]'")
    common, *scripts = code_blocks("docs/guides/frameworks.md", "python")
    assert len(scripts) == 3
    (tmp_path / "train.py").write_text(common + scripts[script_number - 1])
    monkeypatch.chdir(tmp_path)
    # Set the replica count, as ``procguard-run --replicas 1`` would.
    monkeypatch.setenv("NUM_REPLICA_GROUPS", "1")
    with Lighthouse("--port=0").listening() as running:
        monkeypatch.setenv("PROCGUARD_LIGHTHOUSE", f"127.0.0.1:{running.port}")
        trained = runpy.run_path("train.py")
    final_loss = trained["loss"](
        trained["model"](trained["dataset"].tensors[0]), trained["dataset"].tensors[1]
    )
    assert final_loss.item() < 1, "the initial loss is about 2.3"
