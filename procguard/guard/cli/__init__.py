"""The subcommands of ``procguard`` that control a guard."""

from __future__ import annotations
