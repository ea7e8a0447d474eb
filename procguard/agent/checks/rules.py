"""Decides which readings prove that a node is faulty. Does no I/O.

Only positive evidence counts. A query that is unsupported or times out is inconclusive.

``hardware`` takes the readings. It keeps those from startup as the *baseline*, so that an old memory error or
a port that was never active does not count as a fault.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Literal, NamedTuple

GPU = "gpu"
INFINIBAND = "infiniband"
PRODUCT = "matmul"
ALL_REDUCE = "all-reduce"
WRONG_PRODUCTS_MIN = 2
"""Each device computes a known product several times. An error is proof only if it recurs."""
RING_NODES_MIN = 3
"""Two nodes cannot determine which of them is at fault."""
_RECOVERY_ACTIONS = {
    1: "reset the GPU",
    2: "reboot the node",
    3: "drain P2P traffic",
    4: "drain and reset",
    6: "reset the PCIe bus",
    7: "reboot the system",
}
"""The fatal values of ``nvmlDeviceGpuRecoveryAction_t``. 5 concerns the IMEX domain, not this node."""

Status = Literal["ok", "failed", "unknown"]


class Finding(NamedTuple):
    """The result of one check on one device. ``str`` describes it as a failure."""

    check: str
    device: str
    status: Status
    detail: str = ""

    def __str__(self) -> str:
        return f"the {self.check} check failed on {self.device}: {self.detail}"


class Gpu(NamedTuple):
    """What NVML reports about one GPU. None or an empty string means that it did not answer."""

    uuid: str = ""
    model: str = ""
    fault: str = ""
    """An error by which the driver declares the GPU unusable."""
    recovery_action: int | None = None
    uncorrectable_errors: int | None = None
    has_failed_remap: bool | None = None
    is_denied: bool = False
    """A cgroup hides the GPU, so CUDA does not number it."""
    is_unreachable: bool = False
    """Opening it fails with an unspecific error, which is how some drivers report a lost GPU."""
    mig_devices: tuple[str, ...] = ()
    """The UUIDs of its MIG devices. ``select`` keeps only the requested device."""


class Selection(NamedTuple):
    """The GPUs of one agent's workers."""

    listed: str | None = None
    """``CUDA_VISIBLE_DEVICES``."""
    workers: int | None = None
    """Without a list, the workers use this many GPUs. None means all."""
    is_bus_order: bool = False


def select(gpus: Sequence[Gpu], selection: Selection) -> list[Gpu]:
    """Return the GPUs that certainly belong to the workers."""
    usable = [gpu for gpu in gpus if not gpu.is_denied]
    numbered = {str(index): gpu for index, gpu in enumerate(usable)}
    names = list(numbered)[: selection.workers]
    if selection.listed is not None:
        names = [name.strip() for name in selection.listed.split(",")]
    # NVML numbers GPUs in bus order. By default, CUDA puts the fastest first.
    is_mixed = len({gpu.model for gpu in usable if gpu.model}) > 1
    if is_mixed and not selection.is_bus_order and not numbered.keys() <= set(names):
        # An index could denote another job's GPU, so accept only UUIDs.
        numbered = {}
    found = []
    for name in names:
        matches = [numbered[name]] if name in numbered else _find_by_uuid(usable, name)
        if len(matches) != 1:
            break  # as CUDA does
        found.append(matches[0]._replace(mig_devices=(name,) if name.startswith("MIG-") else ()))
    return found


def _find_by_uuid(gpus: Sequence[Gpu], name: str) -> list[Gpu]:
    if not name.startswith(("GPU-", "MIG-")):
        return []
    if name.startswith("MIG-GPU-"):  # MIG-<the GPU's UUID>/<instance>/<instance>, before driver 470
        name = name.removeprefix("MIG-").partition("/")[0]
    matches = [gpu for gpu in gpus if any(uuid.startswith(name) for uuid in (gpu.uuid, *gpu.mig_devices))]
    # A lost GPU no longer reports its UUID or its MIG devices.
    return matches or [next((gpu for gpu in gpus if gpu.fault or gpu.is_unreachable), Gpu())]


def uses_port(name: str, environment: Mapping[str, str]) -> bool:
    """Return whether NCCL's settings allow it to use an InfiniBand port, such as ``mlx5_0:1``."""
    if environment.get("NCCL_IB_DISABLE") == "1":
        return False
    listed = environment.get("NCCL_IB_HCA", "")
    # In NCCL's syntax, ^ inverts the list, and = makes its entries exact names instead of prefixes.
    excludes = listed.startswith("^")
    is_exact = listed.removeprefix("^").startswith("=")
    adapter, _, port = name.rpartition(":")
    entries = [f"{entry}:".split(":")[:2] for entry in listed.lstrip("^=").split(",") if entry]
    is_listed = not entries or any(
        (adapter == prefix if is_exact else adapter.startswith(prefix)) and number in ("", port)
        for prefix, number in entries
    )
    return is_listed != excludes


def judge_gpus(baseline: Sequence[Gpu], gpus: Sequence[Gpu]) -> Iterator[Finding]:
    """Compare the workers' GPUs, as they were at startup, with all the GPUs that NVML reports now.

    A lost GPU reports no UUID, so the errors of the *unnamed* GPUs are attributed to those that are missing.
    An unspecific error counts only if another GPU still answers, which shows that the driver itself works.
    """
    by_uuid = {gpu.uuid: gpu for gpu in gpus if gpu.uuid}
    unnamed = [gpu for gpu in gpus if not gpu.uuid]
    for index, before in enumerate(baseline):
        name = before.uuid or f"GPU {index}"
        if before.uuid in by_uuid:
            yield Finding(GPU, name, *_judge_gpu(before, by_uuid[before.uuid]))
        elif (before.uuid or before.fault) and (fault := max((gpu.fault for gpu in unnamed), default="")):
            yield Finding(GPU, name, "failed", fault)
        elif before.uuid and all(gpu.is_unreachable and by_uuid for gpu in unnamed):
            yield Finding(GPU, name, "failed", "the driver no longer finds it")
        elif before.is_unreachable and by_uuid and any(gpu.is_unreachable for gpu in unnamed):
            yield Finding(GPU, name, "failed", "the driver opens other GPUs, but not this one")
        else:
            yield Finding(GPU, name, "unknown", "the driver does not identify it")


def _judge_gpu(before: Gpu, gpu: Gpu) -> tuple[Status, str]:
    if gpu.fault:
        return "failed", gpu.fault
    if (action := gpu.recovery_action) and action in _RECOVERY_ACTIONS:
        return "failed", f"the driver requests a recovery action: {_RECOVERY_ACTIONS[action]}"
    errors = gpu.uncorrectable_errors
    if errors and before.uncorrectable_errors is not None and errors > before.uncorrectable_errors:
        return "failed", f"uncorrectable memory errors rose from {before.uncorrectable_errors} to {errors}"
    # A remap that is only pending is harmless: NVIDIA documents that new workloads can start.
    if gpu.has_failed_remap and before.has_failed_remap is False:
        return "failed", "a faulty memory row could not be remapped"
    if action:
        return "unknown", f"the driver requests recovery action {action}, which is not known to be fatal"
    if action is None and errors is None:
        return "unknown", "the driver supports no health query for it"
    history = [f"{errors} earlier uncorrectable memory errors"] if errors else []
    if gpu.has_failed_remap:
        history.append("a row remapping has failed")
    return "ok", "; ".join([gpu.model, *history])


def judge_ports(baseline: Mapping[str, str], ports: Mapping[str, str]) -> Iterator[Finding]:
    """Compare the states of the InfiniBand ports. An empty state was unreadable."""
    for name, before in baseline.items():
        state = ports.get(name, "missing")
        if state.startswith("ACTIVE"):  # includes ACTIVE_DEFER, a transient state of a working link
            yield Finding(INFINIBAND, name, "ok", state)
        elif state and before.startswith("ACTIVE"):
            yield Finding(INFINIBAND, name, "failed", f"it was active at startup and is now {state}")
        else:
            yield Finding(
                INFINIBAND, name, "unknown", f"{state}; it may be unused" if state else "unreadable"
            )


def judge_product(device: str, result: int | str) -> Finding:
    """Judge a device by its matrix products.

    ``result`` is the number of wrong products, or an error, which another process may have caused.
    """
    if isinstance(result, str):
        return Finding(PRODUCT, device, "unknown", result)
    if not result:
        return Finding(PRODUCT, device, "ok", "exact")
    status: Status = "failed" if result >= WRONG_PRODUCTS_MIN else "unknown"
    return Finding(PRODUCT, device, status, f"wrong results: {result}")


def isolate(ring: Sequence[Sequence[Status]]) -> list[int]:
    """Return the nodes that fail with both neighbors, each of which passes with its other neighbor.

    ``ring`` holds each node's results with the previous and the next node.
    """

    def link(first: int) -> set[Status]:
        """Return what both ends report about the link from node ``first`` to the next node."""
        return {ring[first % len(ring)][1], ring[(first + 1) % len(ring)][0]}

    return [
        node
        for node in range(len(ring))
        if link(node - 1) == link(node) == {"failed"} and link(node - 2) == link(node + 1) == {"ok"}
    ]
