"""ProcGuard's process exit codes: their documentation, and the mapping from exceptions to codes."""

from __future__ import annotations

import re

import pytest

from procguard import exit_codes
from procguard.errors import ConfigError, LighthouseUnreachable, ProcGuardError, ReplicaGroupLost
from tests.harness.process import REPOSITORY


def test_the_docs_list_exactly_the_defined_exit_codes() -> None:
    page = (REPOSITORY / "docs" / "reference" / "exit-codes.md").read_text(encoding="utf-8")
    _, _, table = page.partition("| Code |")
    documented = re.findall(r"^\| (\d+)(?: \+ N)? \|", table.partition("\n\n")[0], re.MULTILINE)
    known = [value for value in vars(exit_codes).values() if type(value) is int]
    assert list(map(int, documented)) == sorted(known)


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (ConfigError("PROCGUARD_LIGHTHOUSE: ..."), exit_codes.USAGE),
        (LighthouseUnreachable("nobody answers"), exit_codes.LOST_PEERS),
        (ReplicaGroupLost("rank 1 died"), exit_codes.LOST_PEERS),
        (ProcGuardError("max_retries"), exit_codes.FAILED),
        (ValueError("loss is nan"), exit_codes.FAILED),
    ],
)
def test_each_exception_type_maps_to_its_exit_code(error: Exception, code: int) -> None:
    assert exit_codes.code_for(error) == code
