"""Loop styles by restart points with Accelerate, Lightning and Transformers, compared with plain PyTorch."""

from __future__ import annotations

from contextlib import closing

import pytest

pytest.importorskip("accelerate")
pytest.importorskip("lightning")
pytest.importorskip("transformers")

from accelerate.state import AcceleratorState, GradientState

from tests.adapters.table import with_frameworks
from tests.adapters.table.cells import RESTARTS, cells, check
from tests.adapters.table.runs import Processes
from tests.forkserver import ForkServer

pytestmark = pytest.mark.filterwarnings("ignore")  # raised by the frameworks
USUAL_RESTARTS = ("discard_last_step_of_epoch", "resume_mid_epoch", "resume_at_boundary", "heal_mid_epoch")


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer(with_frameworks.__name__, environ={"OMP_NUM_THREADS": "1"})) as forkserver:
        yield forkserver


@pytest.fixture(autouse=True)
def reset_accelerate():
    AcceleratorState._reset_state(reset_partial_state=True)
    yield
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()


def marks(restart):
    """A heal needs three processes, so only ``make chaos`` runs all of them."""
    return () if restart in USUAL_RESTARTS else pytest.mark.chaos


@pytest.mark.parametrize(("script", "restart"), cells(with_frameworks.SCRIPTS, RESTARTS, marks))
def test_cell(script, restart, tmp_path, request):
    def job():  # the fork server imports the frameworks again, so start it only for a heal
        return Processes(*map(request.getfixturevalue, ("forkserver", "lighthouse")), tmp_path)

    check(script, restart, tmp_path, job)
