"""How ``benchmarks.node_loss`` derives a loss's cost from the commits."""

from __future__ import annotations

from benchmarks.node_loss import Cost, cost_of


def commits(*pairs):
    return [{"host": host, "at": at, "step": step} for at, step in pairs for host in "ab"]


def test_a_step_that_completes_just_after_the_loss_does_not_end_the_pause():
    assert cost_of(commits((1, 7), (2, 8)), "a", lost_at=1.5) is None
    assert cost_of(commits((1, 7), (2, 8), (15, 9)), "a", lost_at=1.5) == Cost(13, 0)


def test_steps_that_are_trained_again_are_counted():
    assert cost_of(commits((1, 7), (2, 8), (22, 7), (23, 8)), "a", lost_at=2.5) == Cost(20, 2)
