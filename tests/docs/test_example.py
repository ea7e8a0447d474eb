"""Runs the README's first example, which downloads a pretrained model."""

from __future__ import annotations

import sys

import pytest

from tests.docs.pages import code_blocks, text_of
from tests.harness.job import Job
from tests.harness.process import REPOSITORY


def test_the_fine_tuning_script_has_no_procguard_code():
    assert "procguard" not in text_of("examples/finetune.py").lower()


@pytest.mark.release
def test_the_killed_job_resumes_ends_with_the_weights_of_torchrun_and_prints_the_lines_of_the_readme(
    tmp_path,
):
    pytest.importorskip("transformers")
    # With the quick start, Triton's report of leaks would precede the launcher's text on its lines.
    with Job(tmp_path, PYTHONPATH=REPOSITORY, XDG_STATE_HOME=tmp_path, TEST_QUICK_START="") as job:
        example = job.spawn(sys.executable, REPOSITORY / "examples/compare_with_torchrun.py", "--steps=20")
        assert example.wait(900) == 0, example.output

    plain, killed = (path.read_bytes() for path in tmp_path.glob("build/example/*/*/model.safetensors"))
    is_identical = plain == killed  # keeps pytest from printing the difference of 90 MB
    assert is_identical
    (documented,) = (block for block in code_blocks("README.md", "text") if "finetune.py" in block)
    commands = [line for line in documented.splitlines() if line.endswith("finetune.py")]
    for phrase in (*commands, "was killed by SIGKILL", "Resumed from step", "The weights are identical"):
        assert phrase in documented and phrase in example.output
