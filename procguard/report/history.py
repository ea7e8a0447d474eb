"""Keeps a launch's steps over time as a line with a bounded number of points. Does no I/O."""

from __future__ import annotations

from heapq import nsmallest

POINTS_MAX = 600
Point = tuple[float, int]
"""A Unix time and the job's step at that time."""


def add_point(points: list[Point], at: float, step: int) -> None:
    """Append a point. A full line loses the points that shape it least, and its rollbacks last."""
    points.append((max(round(at, 3), points[-1][0] if points else 0.0), step))
    if len(points) > POINTS_MAX:
        # A point's weight depends on its neighbors, so they are not removed together with it.
        ranked = nsmallest(
            POINTS_MAX // 4, range(1, len(points) - 1), key=lambda index: _weight(points, index)
        )
        removed: set[int] = set()
        for index in ranked:
            if removed.isdisjoint((index - 1, index + 1)):
                removed.add(index)
        points[:] = [point for index, point in enumerate(points) if index not in removed]


def _weight(points: list[Point], index: int) -> tuple[bool, float]:
    """Return whether the point bounds a rollback, and the area by which its removal changes the line."""
    (before_at, before), (at, step), (after_at, after) = points[index - 1 : index + 2]
    area = abs((at - before_at) * (after - before) - (after_at - before_at) * (step - before))
    return not before <= step <= after, area
