"""Writes the model of a checkpoint in the formats that frameworks load, without importing them."""
