"""Smoke test of the benchmark that measures the cost of saving checkpoints and of recovering from kills."""

from __future__ import annotations

import json

import pytest
from click.testing import CliRunner

from benchmarks.checkpoint import main

pytestmark = pytest.mark.release


def test_a_small_run_reports_all_pass_criteria_and_ends_with_the_weights_of_an_uninterrupted_run():
    pytest.importorskip("torch", "2.9")
    flags = "--json --megabytes 100 --saves 1 --kills 1 --spacing 4 --interval 2"
    result = CliRunner().invoke(main, flags.split(), catch_exceptions=False)
    targets = json.loads(result.stdout)["targets"]
    assert len(targets) == 10
    assert targets[-1]["measured"] == 0
