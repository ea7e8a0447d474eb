"""Inspects a model, its optimizers and the random number generators. Read ``parallelism`` first."""
