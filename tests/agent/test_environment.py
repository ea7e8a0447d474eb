"""The environment variables that give each worker its rank among the workers of all nodes."""

from __future__ import annotations

import pytest

from procguard.agent.environment import assign_ranks, worker_environment
from procguard.agent.spec import WorkerSpec
from procguard.client.rendezvous.rounds import Node, Round
from procguard.errors import UsageError

NODES = (Node("a", "10.0.0.1", 3), Node("b", "10.0.0.2", 2))
SECOND = Round(7, 1, 1, NODES, "10.0.0.1", 29500)


def environment(local_rank: int = 1, virtual: bool = False, **inherited: str) -> dict[str, str]:
    spec = WorkerSpec("trainer", 2, entrypoint="python", max_restarts=4, virtual_local_rank=virtual)
    return worker_environment(spec, SECOND, assign_ranks(SECOND, 2)[local_rank], "job", inherited)


def test_global_ranks_are_consecutive_across_nodes_of_different_sizes() -> None:
    found = environment()
    assert (found["RANK"], found["LOCAL_RANK"], found["GROUP_RANK"]) == ("4", "1", "1")
    assert (found["WORLD_SIZE"], found["LOCAL_WORLD_SIZE"], found["GROUP_WORLD_SIZE"]) == ("5", "2", "2")
    assert (found["MASTER_ADDR"], found["MASTER_PORT"]) == ("10.0.0.1", "29500")
    assert found["TORCHELASTIC_RESTART_COUNT"] == "1"
    assert found["TORCHELASTIC_MAX_RESTARTS"] == "4"


def test_omp_num_threads_defaults_to_1_only_if_unset() -> None:
    assert environment()["OMP_NUM_THREADS"] == "1"
    assert "OMP_NUM_THREADS" not in environment(OMP_NUM_THREADS="8")


@pytest.mark.parametrize(("listed", "seen"), [({}, "1"), ({"CUDA_VISIBLE_DEVICES": "4, 6"}, "6")])
def test_a_virtual_local_rank_sees_its_own_device_only(listed: dict[str, str], seen: str) -> None:
    """With ``--virtual-local-rank``, each worker gets ``LOCAL_RANK=0`` and one visible GPU."""
    found = environment(virtual=True, **listed)
    assert (found["LOCAL_RANK"], found["CUDA_VISIBLE_DEVICES"], found["RANK"]) == ("0", seen, "4")


def test_fewer_visible_gpus_than_workers_is_a_usage_error() -> None:
    with pytest.raises(UsageError, match=r"no device for local rank 1.*CUDA_VISIBLE_DEVICES=3"):
        environment(virtual=True, CUDA_VISIBLE_DEVICES="3")
