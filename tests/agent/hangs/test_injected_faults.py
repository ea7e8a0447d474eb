"""Root cause diagnosis of crashes and hangs that are injected into a plain PyTorch script.

``procguard-run``, a torchrun replacement, must report the rank and the source line of each fault. Each test
runs one real job, and injects a different fault after each restart of the workers.
"""

from __future__ import annotations

from importlib.util import find_spec

import pytest

from benchmarks.diagnosis import LAYOUTS, plan, run_job
from benchmarks.faults import FAULTS

pytestmark = pytest.mark.slow

pytest.importorskip("torch")

TIMEOUT_S = 2.0
KINDS = (
    *("logged-slow-exit", "finally-barrier", "new-group-skipped", "irecv-wait", "store-wait"),
    *("loader-hang", "exit-0"),
)
"""The fault kinds that need PyTorch. ``test_hook`` covers the others."""


def check(trials, directory):
    results = run_job(trials, directory, TIMEOUT_S)
    assert [str(result) for result in results if not result.is_right] == []


@pytest.mark.release
def test_the_diagnosis_names_the_faulty_rank_and_line_for_each_fault_kind(tmp_path):
    check(plan(KINDS, 0, [(3,)]), tmp_path)


@pytest.mark.release
@pytest.mark.alone  # on an overloaded machine, the diagnosis has missed faults
@pytest.mark.parametrize("layout", LAYOUTS, ids=str)
def test_the_diagnosis_names_the_faulty_rank_and_line_in_single_node_and_multi_node_jobs(tmp_path, layout):
    names = [name for name in FAULTS if name != "hydra" or find_spec("hydra")]
    check([trial for trial in plan(names, 1) if trial.layout == layout], tmp_path)
