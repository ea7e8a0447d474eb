"""Finds wrong but finite gradients by computing a step again. Read ``checker`` first."""
