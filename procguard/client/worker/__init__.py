"""The worker's side of the guard's ``zmq`` adapter: heartbeats and commands."""

from __future__ import annotations
