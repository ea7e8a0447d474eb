"""A worker's end of the guard's ``zmq`` adapter: heartbeats and commands."""

from __future__ import annotations
