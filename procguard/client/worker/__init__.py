"""Lets a worker exchange heartbeats and commands with its guard (process supervisor) over ZeroMQ."""

from __future__ import annotations
