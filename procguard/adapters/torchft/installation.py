"""``install()``: monkey-patches torchft so that its ``Manager`` coordinates through ProcGuard.

- torchft's native client and server classes are replaced with ProcGuard's, in every loaded torchft module.
- ``Manager.__init__`` also registers the rank with the lighthouse (the quorum server), on the main thread.
- When a peer fails, the Manager's process group is aborted, even if it is still connecting to the store.
- An aborted all-reduce only discards the step of torchft's DDP, which in 0.2.0 would raise in ``backward``.

Call ``install()`` before any ``from torchft import ...``, which would bind the original classes.
"""

from __future__ import annotations

import functools
import math
import os
import sys
from collections.abc import Callable, MutableMapping
from importlib import import_module
from typing import Any

from procguard.env import TrainerSettings
from procguard.errors import UsageError

_PATCHED_ATTRIBUTE = "_procguard_original"


def install() -> None:
    """Replace torchft's coordination classes with ProcGuard's. Repeated calls have no effect.

    Environment variables such as ``PROCGUARD_LIGHTHOUSE`` and ``PROCGUARD_TIMEOUT_SEC`` are copied to their
    torchft equivalents if those are unset.

    Raises:
        UsageError: If torchft is missing or unsupported, or an environment variable is invalid.
    """
    # ``compiled`` is torchft's Rust extension, which defines the classes to replace.
    compiled, manager, groups = _import_torchft()
    if hasattr(manager.Manager, _PATCHED_ATTRIBUTE):
        return
    _set_env_defaults(os.environ)
    _replace_classes(compiled)
    _wrap_manager(manager.Manager, groups)
    if ddp := sys.modules.get("torchft.ddp"):
        _wrap_comm_hook(ddp.DistributedDataParallel)
    setattr(manager.Manager, _PATCHED_ATTRIBUTE, True)


def _import_torchft() -> tuple[Any, Any, Any]:
    try:
        compiled = import_module("torchft._torchft")
        manager = import_module("torchft.manager")
        groups = import_module("torchft.process_group")
    except ImportError as error:
        raise UsageError(
            f"torchft cannot be imported ({error}); pip install torchft-nightly, or the stable torchft"
        ) from None
    wanted = {
        "torchft._torchft": (compiled, ("ManagerClient", "ManagerServer", "LighthouseServer")),
        "torchft.manager": (manager, ("Manager", "ManagerClient", "ManagerServer")),
        "torchft.process_group": (groups, ("ProcessGroupGloo", "create_store_client")),
    }
    for where, (module, names) in wanted.items():
        for name in names:
            if not hasattr(module, name):
                raise UsageError(
                    f"unsupported torchft version: {where}.{name} is missing; install "
                    "torchft 0.2.0 or torchft-nightly 2026.10.26"
                )
    return compiled, manager, groups


def _replace_classes(compiled: Any) -> None:
    replacements = import_module("procguard.adapters.torchft")
    original_names = {
        id(getattr(compiled, name)): name for name in replacements.__all__ if hasattr(compiled, name)
    }
    modules = [module for name, module in sys.modules.items() if name.partition(".")[0] == "torchft"]
    for module in modules:
        for name, value in list(vars(module).items()):
            if id(value) in original_names:
                setattr(module, name, getattr(replacements, original_names[id(value)]))


def _wrap_manager(manager: Any, groups: Any) -> None:
    from procguard.adapters.torchft.abortable import create_store_client, make_abortable
    from procguard.adapters.torchft.manager_client import ManagerClient

    groups.create_store_client = functools.partial(create_store_client, groups.create_store_client)
    original_init: Callable[..., None] = manager.__init__
    original_shutdown: Callable[..., None] = manager.shutdown

    @functools.wraps(original_init)
    def __init__(self: Any, *arguments: Any, **kwargs: Any) -> None:
        original_init(self, *arguments, **kwargs)
        if isinstance(self._client, ManagerClient):
            self._client.register_rank(self._group_rank, make_abortable(self._pg, groups.ProcessGroupGloo))

    @functools.wraps(original_shutdown)
    def shutdown(self: Any, *arguments: Any, **kwargs: Any) -> None:
        try:
            original_shutdown(self, *arguments, **kwargs)
        finally:
            if isinstance(self._client, ManagerClient):
                self._client.shutdown()

    manager.__init__ = __init__
    manager.shutdown = shutdown


def _wrap_comm_hook(ddp: Any) -> None:
    from torch.futures import Future

    original: Callable[..., Any] | None = getattr(ddp, "_comm_hook", None)
    if original is None:
        return

    @functools.wraps(original)  # DDP checks the annotations of a hook
    def comm_hook(state: Any, bucket: Any, *arguments: Any, **kwargs: Any) -> Any:
        try:
            return original(state, bucket, *arguments, **kwargs)
        except (AssertionError, AttributeError):  # the hook expects the future of a successful all-reduce
            if not state.errored():
                raise
        unreduced: Future[Any] = Future()
        unreduced.set_result(bucket.buffer())
        return unreduced

    ddp._comm_hook = staticmethod(comm_hook)


def _set_env_defaults(environ: MutableMapping[str, str]) -> None:
    """Fill in unset ``TORCHFT_*`` variables from ``PROCGUARD_*``, rounding timeouts up to seconds."""
    found = TrainerSettings.read(environ)
    timeouts = {
        "TORCHFT_TIMEOUT_SEC": found.timeout,
        "TORCHFT_QUORUM_TIMEOUT_SEC": found.quorum_timeout,
        "TORCHFT_CONNECT_TIMEOUT_SEC": found.connect_timeout,
    }
    defaults: dict[str, object] = {
        name: math.ceil(span.total_seconds()) for name, span in timeouts.items() if span
    }
    if found.lighthouse is not None:
        defaults["TORCHFT_LIGHTHOUSE"] = f"http://{found.lighthouse}"
    if found.quorum_retries is not None:
        defaults["TORCHFT_QUORUM_RETRIES"] = found.quorum_retries
    if found.manager_port is not None:
        defaults["TORCHFT_MANAGER_PORT"] = found.manager_port
    for name, value in defaults.items():
        if not environ.get(name, "").strip():
            environ[name] = str(value)
