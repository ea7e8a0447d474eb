"""The pytest plugin that selects the tests of one world that also run on emulated GPUs.

Their scripts take the device from ``tests.harness.devices``. The release check runs all but ``IN_CI``.
``tests/gpu/scenarios.py`` selects the cases that also run on a real GPU.
"""

from __future__ import annotations

import pytest

PATTERNS = "tests/adapters/torch/one_world/test_patterns.py"
SCENARIOS = "tests/adapters/torch/one_world/scenarios"
NAN = "tests/adapters/torch/one_world/nan/test_launches.py"
DEADLOCKS = "tests/agent/hangs/test_deadlocks.py"
STANDSTILLS = "tests/no_harm/test_standstills.py"
TABLES = (PATTERNS, SCENARIOS, NAN, DEADLOCKS, STANDSTILLS)
IN_CI = (
    "test_a_pattern_survives_two_stops[with_checkpointer-",
    "test_a_certain_deadlock_is_named_and_restarted_without_the_timeout[metric_on_one_rank-",
)
"""The beginnings of test names."""


def pytest_itemcollected(item):
    if not item.nodeid.startswith(TABLES):
        return
    if item.name.startswith(IN_CI):
        item.own_markers[:] = [marker for marker in item.own_markers if marker.name != "release"]
    else:
        item.add_marker(pytest.mark.release)
