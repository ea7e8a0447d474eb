"""Creates equally configured Managers: ProcGuard's, torchft's, and torchft's running on ProcGuard."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from datetime import timedelta
from typing import Any

from benchmarks.fleet import lighthouse
from benchmarks.timeouts import DEFAULT, LIGHTHOUSE_TIMEOUTS, lighthouse_flags
from benchmarks.torchft_coordination import IS_INSTALLED, torchft_lighthouse

PROCGUARD, TORCHFT, TORCHFT_ON_PROCGUARD = "ProcGuard", "torchft", "torchft on ProcGuard"
KINDS = (PROCGUARD, TORCHFT, TORCHFT_ON_PROCGUARD) if IS_INSTALLED else (PROCGUARD,)
TIMEOUT = timedelta(seconds=60)


@contextmanager
def lighthouse_for(kind: str, min_replicas: int = 1, settings: str = DEFAULT) -> Iterator[str]:
    """Run a lighthouse for this kind of Manager, and yield its address."""
    if kind == TORCHFT:
        with torchft_lighthouse(min_replicas, as_shipped=False, **LIGHTHOUSE_TIMEOUTS[settings]) as running:
            yield running.address
    else:
        with lighthouse("--min-replicas", str(min_replicas), *lighthouse_flags(settings)) as address:
            yield address


def new_manager(
    kind: str,
    pg: Any,
    address: str,
    replica_id: str,
    min_replicas: int,
    load_state_dict: Callable[[Any], None],
    state_dict: Callable[[], Any],
    timeout: timedelta = TIMEOUT,
    init_sync: bool = True,
    **procguard_options: Any,
) -> Any:
    """Join as a replica group of one rank. Additional keyword arguments apply only to ProcGuard's Manager."""
    if kind == PROCGUARD:
        from procguard.client import Manager

        return Manager(
            pg,
            load_state_dict,
            state_dict,
            min_replicas,
            timeout=timeout,
            init_sync=init_sync,
            lighthouse_addr=address,
            replica_id=replica_id,
            **procguard_options,
        )
    if kind == TORCHFT_ON_PROCGUARD:
        from procguard.adapters import torchft

        torchft.install()
    from torch.distributed import TCPStore
    from torchft import Manager as TorchftManager

    store = TCPStore("localhost", 0, is_master=True, wait_for_workers=False)
    manager = TorchftManager(
        pg=pg,
        load_state_dict=load_state_dict,
        state_dict=state_dict,
        min_replica_size=min_replicas,
        timeout=timeout,
        init_sync=init_sync,
        replica_id=replica_id,
        store_addr="localhost",
        store_port=store.port,
        rank=0,
        world_size=1,
        lighthouse_addr=f"http://{address}",
    )
    manager.group_store = store  # keeps the store alive as long as the Manager
    return manager
