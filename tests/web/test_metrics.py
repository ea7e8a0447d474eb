"""The Prometheus metrics that the web server exports for a training job."""

from __future__ import annotations

from procguard.web.metrics import render_metrics
from procguard.wire.diagnosis_messages import SavedState
from procguard.wire.snapshot_messages import CostView, HealthState, HealthView, Snapshot
from tests.cli.incident_views import job
from tests.lighthouse.scenario import SETTINGS


def test_the_lost_training_seconds_counter_excludes_the_estimate_for_an_ongoing_outage() -> None:
    """The estimate may later be revised downward, but a Prometheus counter must never decrease."""
    train = job(cost=CostView(1, 0, 0, 5.0, 60.0, 0.9, 2.0))
    text = render_metrics(None, Snapshot(7, 60.0, SETTINGS, (train,), ()), has_lighthouse=True).decode()
    assert 'procguard_job_lost_seconds_total{job_id="train"} 2.0' in text


def test_checkpoint_age_metric_is_omitted_until_a_checkpoint_exists() -> None:
    train = job()._replace(saved=SavedState(1.5, None, None, True, 2.5))
    text = render_metrics(None, Snapshot(7, 60.0, SETTINGS, (train,), ()), has_lighthouse=True).decode()
    assert 'procguard_job_snapshot_age_seconds{job_id="train"} 1.5' in text
    assert 'procguard_job_mirror_age_seconds{job_id="train"} 2.5' in text
    assert 'procguard_job_checkpoint_failing{job_id="train"} 1.0' in text
    assert "procguard_job_checkpoint_age_seconds{" not in text


def test_the_expected_size_is_exported_only_if_the_lighthouse_knows_it() -> None:
    def metrics(size):
        view = job()._replace(health=HealthView(HealthState.DEGRADED, "", expected_replicas=size))
        return render_metrics(None, Snapshot(1, 1.0, SETTINGS, (view,), ()), has_lighthouse=True).decode()

    assert f'procguard_job_expected_replicas{{job_id="{job().job_id}"}} 3.0' in metrics(3)
    assert "procguard_job_expected_replicas{" not in metrics(None)
