"""The record that tells one training of a script from the others.

A *training* is one call of a trainer's ``train`` or ``fit``. After a restart, ``adapters.auto.matching``
compares these records to find the stored training that a call continues.
"""

from __future__ import annotations

import msgspec


class Identity(msgspec.Struct):
    """What a training began with, as rank 0 saw it."""

    settings: dict[str, str]
    """Values as text, by name."""
    essential: list[str] = []
    """The names that describe the model's structure, its optimizer and the trial of a search."""
    adjustable: list[str] = []
    """The names that a user may edit between two launches of one training, such as its length."""
    ranks: int = 1
    launch: str = ""
    """The launch that ran the training last. It is empty without ``procguard-run``."""
    earlier_steps: int = 0
    """The steps of the job's earlier trainings."""
