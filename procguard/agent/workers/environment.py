"""Builds the environment variables that torchrun would set for a worker. This module does no I/O.

A ``Round`` is the result of one rendezvous of the job's nodes.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from procguard.agent.spec import LOCAL_RANK_MACRO, Worker, WorkerSpec
from procguard.client.rendezvous.rounds import Round
from procguard.errors import UsageError

VISIBLE_DEVICES = "CUDA_VISIBLE_DEVICES"
NCCL_ERRORS = "TORCH_NCCL_ASYNC_ERROR_HANDLING"
OMP_THREADS_VARIABLE = "OMP_NUM_THREADS"
ERROR_FILE = "TORCHELASTIC_ERROR_FILE"
PLAIN_PROCESS_VARIABLE = "PROCGUARD_PLAIN_PROCESS"
"""If it is set, the only worker gets no rank variables, with which a script would wrap its model in DDP."""
SIGNALS_VARIABLE = "TORCHELASTIC_SIGNALS_TO_HANDLE"


def assign_ranks(round_: Round, local_world_size: int) -> list[Worker]:
    sizes = [node.local_world_size for node in round_.nodes]
    first = sum(sizes[: round_.group_rank])
    world_size = sum(sizes)
    return [
        Worker(local_rank, first + local_rank, first + local_rank, world_size, world_size)
        for local_rank in range(local_world_size)
    ]


def worker_environment(
    spec: WorkerSpec, round_: Round, worker: Worker, run_id: str, inherited: Mapping[str, str]
) -> dict[str, str]:
    """Return the variables to set on top of ``inherited``.

    With ``--virtual-local-rank``, raises ``UsageError`` if ``CUDA_VISIBLE_DEVICES`` lists too few GPUs.
    """
    environment = {
        "RANK": worker.global_rank,
        "LOCAL_RANK": worker.local_rank,
        "WORLD_SIZE": worker.world_size,
        "LOCAL_WORLD_SIZE": spec.local_world_size,
        "GROUP_RANK": round_.group_rank,
        "GROUP_WORLD_SIZE": len(round_.nodes),
        "ROLE_RANK": worker.role_rank,
        "ROLE_WORLD_SIZE": worker.role_world_size,
        "ROLE_NAME": spec.role,
        "MASTER_ADDR": spec.master_addr or round_.master_addr,
        "MASTER_PORT": spec.master_port or round_.master_port,
        "TORCHELASTIC_RESTART_COUNT": round_.restart_count,
        "TORCHELASTIC_MAX_RESTARTS": spec.max_restarts,
        "TORCHELASTIC_RUN_ID": run_id,
        "TORCHELASTIC_USE_AGENT_STORE": False,
        NCCL_ERRORS: inherited.get(NCCL_ERRORS, "1"),
    }
    if spec.local_world_size > 1 and OMP_THREADS_VARIABLE not in inherited:
        # By default, every worker would start one OpenMP thread per core.
        environment[OMP_THREADS_VARIABLE] = 1
    if spec.virtual_local_rank:
        environment |= {"LOCAL_RANK": 0, VISIBLE_DEVICES: _device(worker.local_rank, inherited)}
    if PLAIN_PROCESS_VARIABLE in inherited and worker.world_size == 1:
        for name in ("LOCAL_RANK", "RANK", "WORLD_SIZE"):
            del environment[name]
    return {name: str(value) for name, value in environment.items()}


def worker_arguments(spec: WorkerSpec, local_rank: int) -> tuple[Any, ...]:
    """Return a worker's arguments, with the ``${local_rank}`` macro expanded."""
    rank = str(local_rank)
    return tuple(
        argument.replace(LOCAL_RANK_MACRO, rank) if isinstance(argument, str) else argument
        for argument in spec.args
    )


def _device(local_rank: int, inherited: Mapping[str, str]) -> str:
    """Return the worker's ``CUDA_VISIBLE_DEVICES`` value under ``--virtual-local-rank``."""
    visible = inherited.get(VISIBLE_DEVICES)
    if visible is None:
        return str(local_rank)
    devices = [name.strip() for name in visible.split(",") if name.strip()]
    if local_rank >= len(devices):
        raise UsageError(
            f"--virtual-local-rank: no device for local rank {local_rank}, because {VISIBLE_DEVICES}="
            f"{visible} lists only {len(devices)}. Add devices or reduce --nproc-per-node."
        )
    return devices[local_rank]
