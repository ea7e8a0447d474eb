"""Measures what a step and a kill cost on one GPU, under ProcGuard, torchrun and DLRover."""
