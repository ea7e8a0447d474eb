"""The schema and the loader of the guard's configuration file."""

from __future__ import annotations
