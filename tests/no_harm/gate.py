"""The comparison that every default has to pass: without a failure, ProcGuard changes nothing.

``python -m tests.no_harm.gate HABIT MODULE.SCRIPT...`` prints the scripts' results with ProcGuard, as JSON.
"""

from __future__ import annotations

import json
import math
import sys
from pkgutil import resolve_name

from tests.no_harm import habits


def result_of(script, habit_class, directory):
    habit = habit_class()
    script(habit, directory)
    return habit.result()


def assert_unchanged(script, habit_class, directory):
    """The steps must be equal, and the weights must be equal bit for bit."""
    expected = result_of(script, habit_class, None)
    assert all(map(math.isfinite, expected["weights"])), "the script itself ends with NaN"
    assert result_of(script, habit_class, directory) == expected


def printed_results(process):
    return json.loads(process.finish().partition("RESULTS ")[2].partition("\n")[0])


if __name__ == "__main__":
    habit, *names = sys.argv[1:]
    results = [
        result_of(resolve_name(f"tests.no_harm.{each}"), getattr(habits, habit), each) for each in names
    ]
    print("RESULTS", json.dumps(results))
