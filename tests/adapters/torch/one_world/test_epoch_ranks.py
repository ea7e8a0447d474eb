"""``Checkpointer(loader=...)`` with several ranks: sharded models, and another number of ranks."""

from __future__ import annotations

import pytest

pytest.importorskip("torch")

from tests.adapters.torch.jobs import require_fsdp2
from tests.adapters.torch.one_world.worlds import VARIABLES, World, serving, with_deepspeed

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("engine", ["fsdp2", pytest.param("deepspeed", marks=pytest.mark.release)])
def test_stops_within_and_between_epochs_change_nothing(engine, job):
    if engine == "fsdp2":
        require_fsdp2()
    modules, variables = ([engine], with_deepspeed()) if engine == "deepspeed" else ([], VARIABLES)
    with serving(*modules, variables=variables) as server:
        world = World(job, server, "epochs", engine)
        assert world.result("stopped", 2, "SIGTERM:3,SIGTERM:12", CHECKPOINTS="run") == world.result("plain")
    assert "differs" not in world.output and "Training changes" not in world.output


def test_another_number_of_ranks_continues_at_the_same_share_of_the_epoch(job):
    with serving() as server:
        world = World(job, server, "epochs", "ddp")
        assert world.attempt("job", 2, FAULTS="SIGTERM:6", CHECKPOINTS="run") == [143] * 2
        results = world.result("job", 3, CHECKPOINTS="run")
    assert [each["trained"] for each in results] == [[*range(6), *range(4, 8), *range(8)]] * 3
    assert "differs" not in world.output and "The training data" not in world.output
