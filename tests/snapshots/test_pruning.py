"""Which checkpoints and staging files are deleted, and which are only set aside."""

from __future__ import annotations

import os
from itertools import product

import pytest

from procguard.snapshots import outlier_runs, retention
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.layouts import STAGING
from procguard.snapshots.retention import Merits
from procguard.snapshots.storage.locations import locate
from tests.snapshots.test_storage import JOB, ONE, part_of, save, steps


def test_the_first_checkpoint_of_each_period_is_a_milestone():
    for every, gap in product([1, 4, 10], [1, 3, 4, 25]):
        counted, timed, first_of_period = {}, {}, {}
        for step in range(0, 60, gap):
            first_of_period.setdefault(step // every, step)
            earlier = sorted(counted, reverse=True)
            counted[step] = Merits(retention.is_milestone(step, every, earlier, counted.get), 0)
            timed[step] = Merits(retention.is_timed_milestone(step, every, earlier, timed.get), 0, step)
        expected = list(first_of_period.values())
        assert [step for step in timed if timed[step].is_milestone] == expected
        assert [step for step in counted if counted[step].is_milestone] == expected[1:]
        assert all(retention.is_milestone(step, every, counted, counted.get) for step in expected[1:])


@pytest.mark.parametrize("first_outlier", [20, 29])
def test_the_last_checkpoint_before_gradient_outliers_stays(tmp_path, first_outlier):
    CheckpointDirectory(tmp_path).storage.put(outlier_runs.FILE, b"[%d, 45]" % first_outlier)
    for step in range(10, 60, 10):
        save(tmp_path, step, keep=1)
    assert steps(tmp_path) == [50, 20]


@pytest.mark.parametrize(
    ("reason", "set_aside"),
    [
        ("rewound", lambda directory: directory.set_aside(10, "rewound")),
        ("damaged", lambda directory: directory.mark_damaged(10)),
        ("diverged", lambda directory: directory.mark_diverged(10, replica="0")),
    ],
)
def test_a_milestone_that_is_set_aside_keeps_its_files_and_is_forgotten(place, reason, set_aside):
    save(place, 10, keep_every=10)
    directory = CheckpointDirectory(locate(place), JOB)
    directory.mark_diverged(10, replica="another")
    assert directory.merits(10).is_milestone
    set_aside(directory)
    for step in (10, 11):
        directory.write(part_of(step, session="b"), lambda _: [ONE], keep=1)
    assert directory.steps() == [11]
    assert any(f".{reason}-" in name for name in directory.storage.names())


@pytest.fixture
def staged(tmp_path):
    """A directory with unpublished parts of the steps 4 to 6, from the sessions a and b."""
    directory = CheckpointDirectory(tmp_path, JOB)
    for step, session in product([4, 5, 6], "ab"):
        directory.stage(part_of(step, session=session), lambda _: [ONE])
    return directory


def test_a_checkpoint_removes_the_staging_files_up_to_its_step(staged):
    save(staged.path, 5, session="c")
    assert sorted(staged.storage.names(STAGING)) == ["6-a-6", "6-b-6"]


def test_the_staging_files_of_another_session_stay_until_they_are_abandoned(staged):
    os.utime(staged.path / STAGING / "4-b-4", (0, 0))
    staged.remove_staged(before_step=6, prefix="a")
    assert sorted(staged.storage.names(STAGING)) == ["5-b-5", "6-a-6", "6-b-6"]


def test_a_rewind_moves_the_staging_files_of_later_steps(staged):
    staged.set_aside_staged(after_step=5, reason="rewound")
    assert sorted(path.name for path in staged.path.glob(f"{STAGING}.rewound-*/*")) == ["6-a-6", "6-b-6"]
