"""Makes the agent (the per-node launcher) host the default ``TCPStore``, so that the store outlives rank 0.

Otherwise, rank 0 would have to be the last rank to exit. This module runs inside each worker. When rank 0 is
about to start the store's server on ``MASTER_PORT``, it asks the agent to start the server, and connects as a
client instead. The port stays free until then, so a script that does not use torch's store can bind it for
another purpose.

``agent.workers.store_host`` is the agent's side.
"""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from . import channel

if TYPE_CHECKING:
    from procguard.system.after_import import after_import
else:
    from .after_import import after_import

C10D = "torch.distributed.distributed_c10d"
STORE_PARAMETERS = (
    "host_name",
    "port",
    "world_size",
    "is_master",
    "timeout",
    "wait_for_workers",
    "multi_tenant",
    "master_listen_fd",
    "use_libuv",
)


class DefaultStore:
    """Patches ``torch.distributed`` once it is imported."""

    def __init__(self, settings: dict[str, Any]) -> None:
        self._agent = settings["store"]
        self._prefix = settings["prefix"]
        self._port = int(os.environ["MASTER_PORT"])
        self._has_opened_store = False

    def install(self) -> None:
        after_import(C10D, self._patch)

    def _patch(self, c10d: Any) -> None:
        store_class = getattr(sys.modules.get("torch._C._distributed_c10d"), "TCPStore", None)
        if store_class is None or not hasattr(c10d, "rendezvous"):
            return
        initialize = store_class.__init__
        rendezvous = c10d.rendezvous

        def initialize_as_client(store: Any, *args: Any, **kwargs: Any) -> None:
            given = {**dict(zip(STORE_PARAMETERS, args)), **kwargs}  # noqa: B905 - workers may run Python 3.9
            is_default = given.get("port") == self._port and given.get("master_listen_fd") is None
            if not (is_default and given.get("is_master")):
                initialize(store, *args, **kwargs)
                return
            # ``init_process_group`` sets ``multi_tenant``, which allows several stores to share one server.
            is_hosted = given.get("multi_tenant") and self._ask_agent_to_host(given)
            if is_hosted or not try_serve(store, args, kwargs):
                if "is_master" in kwargs:
                    kwargs["is_master"] = False
                else:
                    index = STORE_PARAMETERS.index("is_master")
                    args = (*args[:index], False, *args[index + 1 :])
                initialize(store, *args, **kwargs)
            self._has_opened_store = True

        def try_serve(store: Any, args: tuple[Any, ...], kwargs: dict[str, Any]) -> bool:
            """Start the store's server in this process, as a fallback if the agent does not host it.

            Return False if the port is in use and this process has opened a store on it before. As under
            torchrun, the new store then becomes a client of the existing server.
            """
            try:
                initialize(store, *args, **kwargs)
            except RuntimeError as error:
                if self._has_opened_store and "address already in use" in str(error).lower():
                    return False
                raise
            return True

        def rendezvous_with_key_prefix(*args: Any, **kwargs: Any) -> Iterator[Any]:
            for store, rank, world_size, *others in rendezvous(*args, **kwargs):
                count = (
                    self._next_init_number(world_size) if getattr(store, "port", None) == self._port else 0
                )
                prefixed = c10d.PrefixStore(f"procguard/{count}", store) if count else store
                yield prefixed, rank, world_size, *others

        store_class.__init__ = initialize_as_client
        c10d.rendezvous = rendezvous_with_key_prefix

    def _ask_agent_to_host(self, arguments: dict[str, Any]) -> bool:
        """Return False if the agent cannot host the store, in which case this process must."""
        with suppress(OSError), socket.socket(socket.AF_UNIX) as agent:
            with channel.short_path(self._agent) as address:
                agent.connect(address)
            request = {
                "python": sys.executable,
                "environment": dict(os.environ),
                "network": os.readlink("/proc/self/ns/net"),
                "path": [path for path in sys.path if isinstance(path, str)],
                "port": self._port,
                "use_libuv": bool(arguments.get("use_libuv", True)),
            }
            channel.send(agent, request)
            return bool(channel.receive(agent))
        return False

    def _next_init_number(self, world_size: int) -> int:
        """Return a number for this ``init_process_group`` call: 0 for the first, 1 for the second, etc.

        Calls are counted separately for each local rank and world size. The number becomes a key prefix, so
        that a new process group does not read stale addresses from the store. The counter is in a file,
        because a worker may be a shell script that runs several programs.
        """
        with suppress(OSError), open(f"{self._prefix}.uses-{world_size}", "ab") as uses:
            count = uses.tell()
            uses.write(b".")
            return count
        return 0
