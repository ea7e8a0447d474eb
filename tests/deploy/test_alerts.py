"""The Prometheus alert rules in ``deploy/prometheus``, and the metrics that ProcGuard exposes for them."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest
import yaml

from procguard.web.metrics import render_metrics
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.outcome_messages import OutcomeView
from procguard.wire.snapshot_messages import Snapshot
from tests.cli.incident_views import stalled_job
from tests.guard.fake_guard import FakeCommands
from tests.harness.process import REPOSITORY
from tests.lighthouse.scenario import SETTINGS

pytestmark = pytest.mark.integration

DIRECTORY = REPOSITORY / "deploy" / "prometheus"
RULES = yaml.safe_load((DIRECTORY / "alerts.yaml").read_text())["groups"][0]["rules"]
needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed")


def scrape():
    """Return the Prometheus metrics text for a sample job that has stalled."""
    job = stalled_job()._replace(outcome=OutcomeView(), saved=SavedState(1.0, 60.0, 100, False))
    snapshot = Snapshot(7, 600.0, SETTINGS, (job,), ())
    return render_metrics(FakeCommands().status(), snapshot, has_lighthouse=True).decode()


@needs_promtool
def test_every_alert_rule_has_a_promtool_unit_test_and_those_tests_pass():
    assert all(rule["alert"] in (DIRECTORY / "alerts_test.yaml").read_text() for rule in RULES)
    subprocess.run(["promtool", "test", "rules", "alerts_test.yaml"], cwd=DIRECTORY, check=True, timeout=120)


@needs_promtool
def test_exposed_metrics_pass_the_promtool_lint_check():
    subprocess.run(["promtool", "check", "metrics"], input=scrape(), text=True, check=True, timeout=120)


def test_alert_rules_refer_only_to_metrics_and_labels_that_procguard_exposes():
    text = scrape()
    for rule in RULES:
        for name, labels in re.findall(r"(procguard_\w+)(?:\{(.*?)\})?", rule["expr"]):
            assert re.search(rf"^{name}\b.*{labels}", text, re.MULTILINE), rule["alert"]


@pytest.mark.parametrize(
    "expected_line",
    [
        'procguard_job_health{job_id="train",state="stalled"} 1.0',
        'procguard_job_health{job_id="train",state="training"} 0.0',
        'procguard_job_step{job_id="train"} 1234.0',
        'procguard_job_last_commit_age_seconds{job_id="train"} 120.0',
        'procguard_job_failed_steps_total{job_id="train"} 7.0',
        'procguard_replica_quarantined{job_id="train",replica_id="b"} 1.0',
        'procguard_replica_compute_seconds{job_id="train",replica_id="c"} 0.15',
    ],
)
def test_job_and_replica_health_metrics_have_the_expected_values_for_a_stalled_job(expected_line):
    assert expected_line in scrape().splitlines()
