"""Helpers to inspect and load a model and its optimizers, seed RNGs and time GPU waits.

Read ``parallelism`` first.
"""
