"""Averages gradients across replicas, and applies them if the step commits. Read ``ddp`` first."""
