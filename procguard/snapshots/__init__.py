"""Snapshots in shared memory, and the checkpoints on disk that are written from them.

Nothing here imports PyTorch, so ``procguard-run`` can write a checkpoint after its trainers have crashed.
``procguard.adapters.torch.checkpointing`` copies tensors in and out.
"""
