"""Observes a running worker: its notifications, its descendants and its stacks.

``events`` defines the inputs and outputs of the state machine that judges the worker's health.
"""

from __future__ import annotations
