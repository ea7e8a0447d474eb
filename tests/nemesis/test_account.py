"""Nemesis notices each way in which an account can differ from the injected faults."""

from __future__ import annotations

import json

import pytest

from stress.nemesis import account
from stress.nemesis.record import Failures


def violations(line="a was lost", count="1 failure", step=9, host="a", total=1):
    console = (
        f"procguard-run: step 3: {line}.\nprocguard-run: Finished at step 9 in 1.5 s. {count}, 90 % goodput."
    )
    report = json.dumps({"step": step, "failures": 1, "host_failures": [["a", 1]]})
    metrics = (
        'procguard_job_step{job_id="j"} 9.0\n'
        f'procguard_job_failures_total{{job_id="j"}} {total}\n'
        f'procguard_job_host_failures_total{{job_id="j",host="{host}"}} 1\n'
    )
    accounts = [*account.in_console(console), account.in_report(report), account.in_metrics(metrics)]
    return account.violations(accounts, [Failures(("a",))], 9, console)


def test_true_accounts_pass():
    assert violations() == []


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({"line": "b was lost"}, "the console does not name a"),
        ({"count": "No failures"}, "the console has 0 failures, but at least 1 were injected"),
        ({"step": 8}, "the report ends at step 8 instead of 9"),
        ({"host": "b"}, "/metrics has 1 on b, but at most 0 were injected"),
        ({"total": 2}, "failures differ: 1 in the console, 1 in the report, 2 in /metrics"),
    ],
)
def test_a_false_account_is_a_violation(change, expected):
    assert expected in violations(**change)
