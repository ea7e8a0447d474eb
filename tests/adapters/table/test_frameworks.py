"""Loop styles by restart points with Accelerate, Lightning and Transformers, compared with plain PyTorch."""

from __future__ import annotations

import re
from contextlib import closing

import pytest

pytest.importorskip("accelerate")
pytest.importorskip("lightning")
pytest.importorskip("transformers")

from accelerate.state import AcceleratorState, GradientState

from tests.adapters.table import with_frameworks
from tests.adapters.table.cells import MIDDLE, RESTARTS, RESUMES, Slice, cells, check, difference, hints_in
from tests.adapters.table.loops import script as make_script
from tests.adapters.table.runs import Processes, Run
from tests.adapters.table.task import STEPS
from tests.harness.forkserver import ForkServer

pytestmark = [pytest.mark.integration, pytest.mark.filterwarnings("ignore")]  # raised by the frameworks


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer(with_frameworks.__name__)) as forkserver:
        yield forkserver


@pytest.fixture(autouse=True)
def reset_accelerate():
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


@pytest.mark.subset
@pytest.mark.parametrize(
    ("script", "restart"),
    cells(with_frameworks.SCRIPTS, RESTARTS) + cells(with_frameworks.RESUME_SCRIPTS, RESUMES),
)
def test_cell(script, restart, tmp_path, request):
    def job():  # the fork server imports the frameworks again, so start it only for a heal
        return Processes(*map(request.getfixturevalue, ("forkserver", "patient_lighthouse")), tmp_path)

    check(script, restart, tmp_path, job)


@pytest.mark.subset("accelerate-epochs-Accumulation", "lightning-accumulation")
@pytest.mark.parametrize(
    "script",
    [each for each in with_frameworks.SCRIPTS if re.search("(?i)accumulation|global_?batch", each.name)],
    ids=lambda script: script.name,
)
def test_a_large_error_is_caught_by_default(script, forkserver, patient_lighthouse, tmp_path):
    options = {"replicas": 2, "min_replica_size": 2, "checkpoint_dir": "checkpoints"}
    with closing(Processes(forkserver, patient_lighthouse, tmp_path)) as job:
        started = job.start(script, 0, **options), job.start(script, 1, fault="corrupt", at=MIDDLE, **options)
        records = [wait() for wait in started]
    assert difference([Slice(each, 0, STEPS) for each in records], script.recipe) is None
    assert ["wrong gradients" in "".join(each.warnings) for each in records] == [False, True]


def test_accelerate_warns_once_if_a_step_would_span_two_epochs():
    record = Run().execute(make_script("accelerate", "epochs", with_frameworks.UnevenAccumulation))
    assert record.end == "finished"
    (warning,) = hints_in(record)
    assert "gradient_accumulation_steps=2" in warning


def test_accelerate_rejects_a_peek_and_names_the_loader_that_allows_it():
    record = Run().execute(make_script("accelerate", "range_after_a_peek", with_frameworks.Usual))
    assert "UsageError" in record.end and "next(iter(loader.source))" in record.end
