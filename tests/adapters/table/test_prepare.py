"""Loop styles by restart points with ``prepare()``. Each cell is compared with plain PyTorch."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from tests.adapters.table import with_prepare
from tests.adapters.table.cells import JOINS, MAIN_RESTARTS, RESTARTS, RESUMES, cells, check
from tests.adapters.table.runs import Processes, Threads
from tests.adapters.table.with_prepare import BODY_SCRIPTS, JOIN_SCRIPTS, LOOP_SCRIPTS, RESUME_SCRIPTS
from tests.forkserver import ForkServer

WITH_TWO_RANKS = (
    "prepare-epochs-MethodBeforeZeroGrad",
    "prepare-range_from_zero-EpochScheduler",
    "prepare-steps_with_stop_iteration-Usual",
    "prepare-while_checks_epoch_last-Usual",
)

# A script steps its scheduler in an empty pass, or after a discarded step.
pytestmark = pytest.mark.filterwarnings("ignore:.*`lr_scheduler.step\\(\\)`")


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer(with_prepare.__name__, environ={"OMP_NUM_THREADS": "1"})) as forkserver:
        yield forkserver


def marks(restart):
    if restart in ("resume_twice", "heal_in_last_step"):
        return pytest.mark.chaos
    return () if restart == "resume_mid_epoch" else pytest.mark.slow


@pytest.mark.parametrize(
    ("script", "restart"),
    cells(LOOP_SCRIPTS, RESTARTS, marks)
    + cells(BODY_SCRIPTS, MAIN_RESTARTS, marks)
    + cells(RESUME_SCRIPTS, RESUMES, marks)
    + cells(JOIN_SCRIPTS, JOINS, marks),
)
def test_cell(script, restart, tmp_path, lighthouse):
    check(script, restart, tmp_path, partial(Threads, lighthouse))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "restart"),
    cells(
        [each for each in LOOP_SCRIPTS + BODY_SCRIPTS if each.name in WITH_TWO_RANKS],
        ["heal_mid_epoch", "heal_at_boundary"],
    ),
)
def test_cell_with_two_ranks_per_replica(script, restart, tmp_path, forkserver, lighthouse):
    check(script, restart, tmp_path, partial(Processes, forkserver, lighthouse, tmp_path, ranks=2))
