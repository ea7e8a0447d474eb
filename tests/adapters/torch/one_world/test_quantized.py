"""The real bitsandbytes and torchao end with the result of plain PyTorch after a kill."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from tests.adapters.torch.one_world.worlds import VARIABLES, World, serving
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.integration
LIBRARIES = Path(sys.prefix, "quantization")


@pytest.fixture(scope="module")
def server():
    if not LIBRARIES.exists():
        pytest.skip("bitsandbytes and torchao are missing; make test-all runs their pip install")
    # torchao compiles its optimizers, which takes minutes on a CPU.
    variables = {"PYTHONPATH": f"{REPOSITORY}{os.pathsep}{LIBRARIES}", "TORCHDYNAMO_DISABLE": "1"}
    modules = "bitsandbytes", "torchao.prototype.quantized_training", "procguard.adapters.torch"
    with serving(*modules, variables=VARIABLES | variables) as running:
        yield running


@pytest.mark.parametrize(
    ("features", "ranks"),
    [
        ("nf4 8-bit ddp", 3),
        ("4-bit fsdp", 3),
        ("int8 fp8", 1),
        ("trained-int8", 1),
        ("nf4 bnb-8-bit", 1),
        ("llm-int8", 1),
        ("llm-int8 evaluated ddp", 3),
        ("llm-int8 evaluated declared", 1),
    ],
)
def test_a_kill_changes_nothing(job, server, features, ranks):
    world = World(job, server, "quantized", features)
    assert world.result("killed", ranks, faults="KILL") == world.result("plain", ranks, PLAIN=1)
    assert "unprotected" not in world.output and "cannot be restored" not in world.output


def test_quantized_shards_reject_another_number_of_ranks(job, server):
    world = World(job, server, "quantized", "8-bit fsdp")
    world.result("job", 2)
    assert world.attempt("job", 1) != [0] and "cannot be divided among the ranks" in world.output
