"""``Checkpointer(loader=...)``: ``machine`` has the phases of an epoch loop, and ``loop`` acts on them.

``top`` lets a resumed script repeat the code that precedes its epoch's first batch.
"""
