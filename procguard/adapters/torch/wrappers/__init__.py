"""The model and optimizers that ``prepare`` returns. Read ``prepared`` first."""

from __future__ import annotations
