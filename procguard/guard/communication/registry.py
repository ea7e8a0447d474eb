"""Creates the communication adapter that a guard (the process supervisor) uses to reach its workers.

The ``communication.adapter_type`` setting names a built-in adapter, or a custom ``CommunicationAdapter``
subclass as ``package.module:Class``. A custom class is imported from ``sys.path`` or the working directory,
and receives ``adapter_config`` as keyword arguments.
"""

from __future__ import annotations

import inspect
import os
import sys
from importlib import import_module
from typing import Any

from procguard.errors import ConfigError
from procguard.guard.communication.base import CommunicationAdapter
from procguard.guard.config.schema import ADAPTER_KEYS, CommunicationConfig, GuardConfig, replica_id_of

BUILT_IN = {
    "mock": "procguard.guard.communication.mock:MockCommunicationAdapter",
    "zmq": "procguard.guard.communication.zmq:ZMQCommunicationAdapter",
    "lighthouse": "procguard.guard.communication.lighthouse:LighthouseAdapter",
}


def make_adapter(config: GuardConfig) -> CommunicationAdapter:
    """Create the configured adapter. The caller must initialize it and register the workers.

    Raises:
        ConfigError: the class cannot be found or instantiated.
    """
    communication = config.communication
    found = adapter_class(communication)
    arguments = _arguments(communication)
    if communication.adapter_type in BUILT_IN:
        accepted = inspect.signature(found).parameters
        shared = {name: value for name, value in _shared_settings(config).items() if name in accepted}
        return found(**arguments, **shared)
    try:
        return found(**arguments)
    except Exception as error:  # custom code may raise anything
        raise ConfigError(
            f"{_format_adapter_type(communication)} could not be instantiated: {type(error).__name__}: "
            f"{error}; check communication.adapter_config and the constructor"
        ) from error


def adapter_class(communication: CommunicationConfig) -> type[CommunicationAdapter]:
    """Import and validate the configured adapter class.

    Raises:
        ConfigError: the class is missing, is not an adapter, or does not accept ``adapter_config``.
    """
    setting = _format_adapter_type(communication)
    module_name, _, class_name = BUILT_IN.get(
        communication.adapter_type, communication.adapter_type
    ).partition(":")
    module = _import_module(module_name, setting)
    found = getattr(module, class_name, None)
    if found is None:
        raise ConfigError(
            f"{setting}: module {module_name} has no attribute {class_name}; check the class name"
        )
    if not (isinstance(found, type) and issubclass(found, CommunicationAdapter)):
        raise ConfigError(
            f"{setting} is not a CommunicationAdapter; subclass procguard.adapters.CommunicationAdapter"
        )
    missing = sorted(found.__abstractmethods__)
    base = CommunicationAdapter
    # The defaults of these two methods call each other, so a subclass must override one of them.
    if found.send_command is base.send_command and found.request is base.request:
        missing.insert(0, "send_command")
    if missing:
        raise ConfigError(
            f"{setting} must implement {', '.join(missing)}; see procguard.adapters.CommunicationAdapter"
        )
    try:
        inspect.signature(found).bind(**_arguments(communication))
    except TypeError as error:
        raise ConfigError(
            f"{setting} does not accept communication.adapter_config: {error}; the keys must match the "
            "constructor's keyword arguments"
        ) from None
    return found


def _shared_settings(config: GuardConfig) -> dict[str, Any]:
    """Return the settings from other configuration sections that built-in adapters may need."""
    return {
        "heartbeat_interval_s": config.monitoring.interval,
        "heartbeat_timeout_s": config.monitoring.heartbeat_timeout,
        "replica_ids": {worker.worker_id: replica_id_of(worker) for worker in config.workers},
    }


def _format_adapter_type(communication: CommunicationConfig) -> str:
    return f"communication.adapter_type = {communication.adapter_type!r}"


def _import_module(module_name: str, setting: str) -> Any:
    try:
        cwd = os.getcwd()
    except FileNotFoundError:  # the working directory was removed while the guard was running
        cwd = ""
    added = cwd not in sys.path and "" not in sys.path
    if added:
        sys.path.append(cwd)
    try:
        return import_module(module_name)
    except ModuleNotFoundError as error:
        raise ConfigError(
            f"{setting}: no module {error.name!r} in {cwd} or on sys.path; install it, or set PYTHONPATH"
        ) from None
    except Exception as error:  # a custom module may raise anything
        raise ConfigError(f"{setting}: import failed: {type(error).__name__}: {error}") from error
    finally:
        if added:
            sys.path.remove(cwd)


def _arguments(communication: CommunicationConfig) -> dict[str, Any]:
    """Return ``adapter_config`` as keyword arguments, omitting options that the user did not set."""
    config = communication.adapter_config
    given = config.model_dump(exclude_unset=True)
    known = ADAPTER_KEYS.get(communication.adapter_type)
    return given if known is None else {key: value for key, value in given.items() if value is not None}
