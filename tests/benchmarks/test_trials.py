"""How the benchmarks schedule their fault injection trials, tested with a fake clock."""

from __future__ import annotations

import pytest

from benchmarks import trials


class Clock:
    now = 0.0

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds


@pytest.mark.parametrize(("overlap", "expected_finish_times"), [(False, [60, 120]), (True, [60, 61])])
def test_trials_run_concurrently_only_if_overlap_is_set(monkeypatch, overlap, expected_finish_times) -> None:
    """Two 60 s trials finish after 60 s and 120 s in sequence, but after about 60 s with ``overlap``."""
    clock, finished = Clock(), []
    monkeypatch.setattr(trials, "time", clock)

    def trial():
        deadline = clock.now + 60
        while clock.now < deadline:
            yield
        finished.append(round(clock.now))

    trials.run_trials([trial(), trial()], overlap=overlap)
    assert finished == expected_finish_times
