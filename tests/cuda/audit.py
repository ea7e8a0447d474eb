"""The pytest plugin that fails an emulator test if one of its processes has misused CUDA.

The emulator records two findings: a process creates a context on a second GPU, or a background thread makes a
call that would invalidate the capture of a CUDA graph.
"""

from __future__ import annotations

import os

import pytest

VARIABLE = "CUDA_EMULATOR_AUDIT"


def take_findings(directory):
    """Return and remove the findings of other processes. This one plays several ranks, so it is exempt."""
    findings = ""
    for log in directory.iterdir():
        if log.name != str(os.getpid()):
            findings += log.read_text()
        log.unlink()
    return findings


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
