"""The pytest plugin that fails an emulator test if one of its processes has misused CUDA.

The emulator records two findings: a process creates a context on a second GPU, or a background thread makes a
call that would invalidate the capture of a CUDA graph.
"""

from __future__ import annotations

import os

import pytest
import torch

VARIABLE = "CUDA_EMULATOR_AUDIT"
GLOO_THREAD = "ProcessGroupGloo7runLoop"
"""Part of a mangled name in a native stack."""
GLOO_BUG = "before PyTorch 2.16, a script's Gloo group opens a context on GPU 0, also with plain DDP"


def take_findings(directory):
    """Return and remove the findings of other processes. This one plays several ranks, so it is exempt."""
    findings = ""
    for log in directory.iterdir():
        if log.name != str(os.getpid()):
            findings += log.read_text()
        log.unlink()
    return findings


def expect_contexts_of_gloo(directory):
    """End a test whose script has used Gloo for CUDA tensors. Where it applies, the failure is strict."""
    if torch.__version__ < "2.16":
        findings = take_findings(directory)
        assert findings.count(" on GPU ") == findings.count(GLOO_THREAD) > 0, findings
        pytest.xfail(GLOO_BUG)


@pytest.fixture(scope="session", autouse=True)
def audit_directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("audit")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(VARIABLE, str(directory))
        yield directory


@pytest.fixture(autouse=True)
def _has_no_findings(audit_directory):
    yield
    if findings := take_findings(audit_directory):
        pytest.fail(findings, pytrace=False)
