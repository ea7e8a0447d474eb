"""Adapters for training frameworks, and for communication between the process supervisor and its workers.

The communication classes are exported lazily, so that trainers do not import the supervisor's dependencies.
"""

from __future__ import annotations

from importlib import import_module
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from procguard.guard.communication.base import (
        CheckpointAdapter,
        CommandAnswer,
        CommunicationAdapter,
        WorkerFailure,
    )
    from procguard.guard.communication.lighthouse import LighthouseAdapter
    from procguard.guard.communication.mock import MockCommunicationAdapter
    from procguard.guard.communication.zmq import ZMQCommunicationAdapter

__all__ = [
    "CheckpointAdapter",
    "CommandAnswer",
    "CommunicationAdapter",
    "LighthouseAdapter",
    "MockCommunicationAdapter",
    "WorkerFailure",
    "ZMQCommunicationAdapter",
]

_MODULES = {
    "LighthouseAdapter": "lighthouse",
    "MockCommunicationAdapter": "mock",
    "ZMQCommunicationAdapter": "zmq",
}


def __getattr__(name: str) -> Any:
    if name in __all__:
        return getattr(import_module(f"procguard.guard.communication.{_MODULES.get(name, 'base')}"), name)
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
