"""The Manager of a PyTorch job. Read ``training_manager`` first."""

from __future__ import annotations
