"""Detects replicas that diverge or train on the same data. Read ``verifier`` first."""
