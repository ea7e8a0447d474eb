"""The environment variables that ``procguard-run``, the torchrun replacement, sets for each worker."""

from __future__ import annotations

import pytest

from procguard.agent.spec import WorkerSpec
from procguard.agent.workers.environment import assign_ranks, worker_environment
from procguard.client.rendezvous.rounds import Node, Round
from procguard.errors import UsageError

NODES = (Node("a", "10.0.0.1", 3), Node("b", "10.0.0.2", 2))
SECOND = Round(7, 1, 1, NODES, "10.0.0.1", 29500)


def environment(local_rank: int = 1, virtual: bool = False, **inherited: str) -> dict[str, str]:
    """Return the environment of a worker on the second of two nodes, which have 3 and 2 workers."""
    spec = WorkerSpec("trainer", 2, entrypoint="python", max_restarts=4, virtual_local_rank=virtual)
    return worker_environment(spec, SECOND, assign_ranks(SECOND, 2)[local_rank], "job", inherited)


def test_rank_and_world_size_variables_are_correct_for_nodes_with_different_worker_counts() -> None:
    found = environment()
    assert (found["RANK"], found["LOCAL_RANK"], found["GROUP_RANK"]) == ("4", "1", "1")
    assert (found["WORLD_SIZE"], found["LOCAL_WORLD_SIZE"], found["GROUP_WORLD_SIZE"]) == ("5", "2", "2")
    assert (found["MASTER_ADDR"], found["MASTER_PORT"]) == ("10.0.0.1", "29500")
    assert found["TORCHELASTIC_RESTART_COUNT"] == "1"
    assert found["TORCHELASTIC_MAX_RESTARTS"] == "4"


def test_omp_num_threads_defaults_to_1_only_if_unset() -> None:
    assert environment()["OMP_NUM_THREADS"] == "1"
    assert "OMP_NUM_THREADS" not in environment(OMP_NUM_THREADS="8")


@pytest.mark.parametrize(
    ("inherited_env", "expected_device"), [({}, "1"), ({"CUDA_VISIBLE_DEVICES": "4, 6"}, "6")]
)
def test_virtual_local_rank_gives_each_worker_local_rank_0_and_only_its_own_gpu(
    inherited_env: dict[str, str], expected_device: str
) -> None:
    """``--virtual-local-rank`` picks the worker's GPU from the inherited ``CUDA_VISIBLE_DEVICES``, if set."""
    found = environment(virtual=True, **inherited_env)
    assert (found["LOCAL_RANK"], found["CUDA_VISIBLE_DEVICES"], found["RANK"]) == ("0", expected_device, "4")


def test_virtual_local_rank_raises_a_usage_error_if_there_are_fewer_visible_gpus_than_workers() -> None:
    with pytest.raises(UsageError, match=r"no device for local rank 1.*CUDA_VISIBLE_DEVICES=3"):
        environment(virtual=True, CUDA_VISIBLE_DEVICES="3")
