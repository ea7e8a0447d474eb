"""The device of the tests that ``tests/cuda/tables.py`` lists, and of the scripts in ``tests/gpu``.

It is a real GPU under ``python -m tests.gpu``, an emulated GPU under the CUDA emulator, or else the CPU.
"""

from __future__ import annotations

import os

from tests.cuda import emulator

GPUS_VARIABLE = "TEST_GPUS"
"""The number of real GPUs that a whole job may use."""
REAL_GPUS = int(os.environ.get(GPUS_VARIABLE, "0"))
IS_EMULATED = emulator.is_loaded()
ON_GPU = IS_EMULATED or REAL_GPUS > 0
DEVICE = "cuda" if ON_GPU else "cpu"
BACKEND = "nccl" if ON_GPU else "gloo"
CYCLES_PER_S = 2_000_000_000
"""About the clock rate of a data center GPU."""
LONG_KERNEL_S = 30


def select_device():
    """Make ``DEVICE`` refer to this rank's device. Like on a GPU, this fails in a fork of a CUDA process."""
    if not ON_GPU:
        return
    import torch

    local_rank = int(os.environ.get("LOCAL_RANK", "0"))
    if IS_EMULATED:
        from tests.cuda.emulator import kernels

        kernels.register()
        torch.cuda.set_device(local_rank)
        return
    if ranks_share_a_gpu():
        os.environ.update(as_own_host(f"{os.environ.get('REPLICA_GROUP_ID', '0')}-{os.environ['RANK']}"))
    torch.cuda.set_device(local_rank % torch.cuda.device_count())


def ranks_share_a_gpu():
    ranks = int(os.environ.get("WORLD_SIZE", "1"))
    has_several_nodes = int(os.environ.get("LOCAL_WORLD_SIZE", ranks)) < ranks  # all are on this machine
    return has_several_nodes or ranks * int(os.environ.get("NUM_REPLICA_GROUPS", "1")) > REAL_GPUS


def as_own_host(name):
    """Return the environment variables that make NCCL accept a rank on the GPU of another rank.

    NCCL then takes the ranks for different hosts, and connects them through sockets.
    """
    return {"NCCL_HOSTID": f"host-{name}", "NCCL_SOCKET_IFNAME": "lo", "NCCL_IB_DISABLE": "1"}


def occupy(seconds):
    """Queue a kernel that runs for about this long."""
    if IS_EMULATED:
        from tests.cuda.emulator import kernels

        kernels.occupy(seconds)
    else:
        import torch

        torch.cuda._sleep(seconds * CYCLES_PER_S)


def occupy_until(path):
    """Queue a kernel that runs until a file exists. A real GPU cannot see files, and takes a fixed time."""
    if IS_EMULATED:
        from tests.cuda.emulator import kernels

        kernels.occupy_until(path)
    else:
        occupy(LONG_KERNEL_S)


def to_device(batch):
    return {name: tensor.to(DEVICE) for name, tensor in batch.items()}
