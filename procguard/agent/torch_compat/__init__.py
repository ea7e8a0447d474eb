"""Support for torchelastic's ``RendezvousHandler``, ``LogsSpecs`` and the like. torch is imported lazily."""

from __future__ import annotations
