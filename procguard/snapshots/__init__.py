"""Stores the training state as snapshots in shared memory, and writes them to disk as checkpoints.

Nothing here imports PyTorch, so the ``procguard-run`` launcher can write a checkpoint after the training
processes have crashed. The PyTorch side is ``procguard.adapters.torch.checkpointing``.
"""
