"""Adapters for heartbeats and commands between a guard (ProcGuard's process supervisor) and its workers.

``base`` defines the interface. The ``communication.adapter_type`` setting selects a custom class or a
built-in adapter:

- ``mock`` (the default) runs in memory and uses no network.
- ``zmq`` opens a port that the workers connect to.
- ``lighthouse`` gets the workers' health from the lighthouse, the server that forms training quorums.
"""

from __future__ import annotations
