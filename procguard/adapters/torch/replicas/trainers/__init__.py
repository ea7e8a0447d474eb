"""What the Lightning, Transformers and Accelerate adapters share."""

from __future__ import annotations
