"""Loop styles by restart points with ``prepare()``. Each cell is compared with plain PyTorch."""

from __future__ import annotations

from contextlib import closing
from functools import partial

import pytest

pytest.importorskip("torch", reason="PyTorch is not installed")

from tests.adapters.table import with_prepare
from tests.adapters.table.cells import JOINS, MAIN_RESTARTS, RESTARTS, RESUMES, Promise, cells, check
from tests.adapters.table.runs import Processes, Threads
from tests.adapters.table.with_prepare import BODY_SCRIPTS, JOIN_SCRIPTS, LOOP_SCRIPTS, RESUME_SCRIPTS
from tests.adapters.table.wrong_results import WRONG_RESULTS, KnownWrongResult
from tests.harness.forkserver import ForkServer

WITH_TWO_RANKS = (
    "prepare-epochs-MethodBeforeZeroGrad",
    "prepare-range_from_zero-EpochScheduler",
    "prepare-steps_with_stop_iteration-Usual",
    "prepare-while_checks_epoch_last-Usual",
)

UNAMBIGUOUS = [script for script in LOOP_SCRIPTS if script.promise is not Promise.AMBIGUOUS]
AMBIGUOUS = [script for script in LOOP_SCRIPTS if script.promise is Promise.AMBIGUOUS]

# A script steps its scheduler in an empty pass, or after a discarded step.
pytestmark = pytest.mark.filterwarnings("ignore:.*`lr_scheduler.step\\(\\)`")


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer(with_prepare.__name__)) as forkserver:
        yield forkserver


@pytest.mark.subset
@pytest.mark.parametrize(
    ("script", "restart"),
    # The next test has the remaining cell of these scripts.
    cells(UNAMBIGUOUS, [restart for restart in RESTARTS if restart != "resume_mid_epoch"])
    + cells(AMBIGUOUS, RESTARTS)
    + cells(BODY_SCRIPTS, MAIN_RESTARTS)
    + cells(RESUME_SCRIPTS, RESUMES)
    + cells(JOIN_SCRIPTS, JOINS),
)
@pytest.mark.slow
def test_cell(script, restart, tmp_path, patient_lighthouse):
    check(script, restart, tmp_path, partial(Threads, patient_lighthouse))


@pytest.mark.parametrize(
    "script",
    UNAMBIGUOUS,
    ids=lambda script: script.name,
)
def test_loop_resumes_within_an_epoch(script, tmp_path):
    check(script, "resume_mid_epoch", tmp_path, None)


@pytest.mark.slow
def test_only_the_stated_wrong_result_is_an_expected_failure(tmp_path, monkeypatch):
    (script,) = [each for each in LOOP_SCRIPTS if each.name == "prepare-while_checks_a_local_step-Usual"]
    with pytest.raises(KnownWrongResult):
        check(script, "resume_mid_epoch", tmp_path / "stated", None)
    monkeypatch.setitem(WRONG_RESULTS, script.name, {"resume_mid_epoch": "run 2 trained 11 steps"})
    with pytest.raises(pytest.fail.Exception, match="run 2 trained 12 steps"):
        check(script, "resume_mid_epoch", tmp_path / "other", None)


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.parametrize(
    ("script", "restart"),
    cells(
        [each for each in LOOP_SCRIPTS + BODY_SCRIPTS if each.name in WITH_TWO_RANKS],
        ["heal_mid_epoch", "heal_at_boundary"],
    ),
)
def test_cell_with_two_ranks_per_replica(script, restart, tmp_path, forkserver, patient_lighthouse):
    check(script, restart, tmp_path, partial(Processes, forkserver, patient_lighthouse, tmp_path, ranks=2))
