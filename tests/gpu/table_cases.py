"""The scenarios that run cases of the pytest tables, whose device comes from ``tests.harness.devices``."""

from __future__ import annotations

import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

from tests.gpu.checks import QUOTED_CHARS, describe_end
from tests.gpu.outcome import Outcome
from tests.gpu.session import Findings
from tests.harness.process import REPOSITORY

PYTEST = (sys.executable, "-m", "pytest")
OPTIONS = (
    *("-p", "hypothesis.extra.pytestplugin"),
    *("-p", "no:cacheprovider"),
    # Any release of PyTorch and the frameworks may run here, and their warnings are not under test.
    *("-W", "default"),
    "--tier=all",
    "--verbose",
    "--durations=10",
)
FAILURES_QUOTED = 5


@dataclass(frozen=True, kw_only=True)
class TableCases:
    """The tests of one file that pytest's ``-k`` selects. Each must pass, and a skip counts as a failure.

    Attributes:
        tiny_selection: replaces ``selection`` in the tiny form.
    """

    path: str
    selection: str
    tiny_selection: str = ""
    limit_s: int = 200
    packages = ()

    def arguments(self, is_tiny):
        selection = (self.tiny_selection if is_tiny else "") or self.selection
        return *OPTIONS, self.path, "-k", selection

    def run(self, name, session):
        # Tests create Unix sockets in their directories, whose paths must be short.
        temporary = Path(tempfile.mkdtemp(prefix="", dir=session.directory))
        variables = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": 1, "PYTEST_ADDOPTS": ""}
        with session.job(name, limit_s=self.limit_s, variables=variables) as job:
            report = job.directory / "report.xml"
            command = (
                *PYTEST,
                *self.arguments(session.is_tiny),
                f"--basetemp={temporary}",
                f"--junitxml={report}",
            )
            outcome = Outcome(
                job.directory, job.exit_codes([job.spawn(*command, name="pytest", cwd=REPOSITORY)])
            )
        temporary.rename(job.directory / "tests")
        findings = read_report(report) if report.exists() else Findings()
        if outcome.codes != [0] and not findings.problems:
            findings.problems.append(describe_end(outcome))
        return findings


def read_report(path):
    cases = list(ElementTree.parse(path).iter("testcase"))
    failures = [
        f"{case.get('name')}: {result.tag}: {result.get('message', '')[:QUOTED_CHARS]}"
        for case in cases
        for result in case
        if result.tag in ("failure", "error", "skipped")
    ]
    passed = max(0, len(cases) - len(failures))
    return Findings(problems=failures[:FAILURES_QUOTED], facts=[f"{passed} of {len(cases)} cases passed"])
