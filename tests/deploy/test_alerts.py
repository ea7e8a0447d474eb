"""The Prometheus alert rules in ``deploy/prometheus``, and the metrics that ProcGuard exposes for them."""

from __future__ import annotations

import re
import shutil
import subprocess

import pytest
import yaml

from procguard.report.facts import Facts
from procguard.web.accounts import job_of
from procguard.web.metrics import render_metrics
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.outcome_messages import OutcomeView
from procguard.wire.snapshot_messages import Snapshot
from tests.cli.incident_views import stalled_job
from tests.guard.fake_guard import FakeCommands
from tests.harness.process import REPOSITORY
from tests.lighthouse.scenario import SETTINGS
from tests.report.world import World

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


def accounts_of_a_troubled_world():
    """Yield the account of a job without replicas once per minute."""
    world = World()
    yield from [world.account()] * 31
    world.train(1, 30)
    yield from [world.account()] * 4
    world.stall(120)
    yield from [world.account()] * 2
    for _ in range(12):
        world.fail()
        world.restart()
        world.train(25, 30)
    world.journal.record.facts = Facts(is_checkpoint_failing=True)
    yield from [world.account()] * 3


@needs_promtool
def test_the_rules_fire_on_the_metrics_of_a_job_without_replicas(tmp_path):
    texts = [
        render_metrics(None, None, has_lighthouse=False, job=job_of(account)).decode()
        for account in accounts_of_a_troubled_world()
    ]
    scrapes = [dict(line.split() for line in text.splitlines() if line[0] != "#") for text in texts]
    series = [
        {"series": name, "values": " ".join(each.get(name, "_") for each in scrapes)} for name in scrapes[-1]
    ]
    firing = {
        30: ["JobNotStarting"],
        34: [],
        36: ["JobStalled"],
        39: ["JobWentBack", "StepsFailing", "RepeatedFailures", "CheckpointsFailing"],
    }
    checks = [
        {
            "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
            "eval_time": f"{minute}m",
            "exp_samples": [{"labels": f'{{alertname="ProcGuard{name}"}}', "value": 1} for name in names],
        }
        for minute, names in firing.items()
    ]
    test = {"interval": "1m", "input_series": series, "promql_expr_test": checks}
    file = tmp_path / "world.yaml"
    file.write_text(yaml.safe_dump({"rule_files": [str(DIRECTORY / "alerts.yaml")], "tests": [test]}))
    subprocess.run(["promtool", "test", "rules", file], check=True, timeout=120)
    subprocess.run(["promtool", "check", "metrics"], input=texts[-1], text=True, check=True, timeout=120)
