"""``Checkpointer(loader=...)``: ``machine`` has the phases of an epoch loop, and ``loop`` acts on them."""
