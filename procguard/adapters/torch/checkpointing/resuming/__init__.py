"""The parts of ``Snapshotter`` that run once, before training.

``claim`` reserves the checkpoint directory for the job, and ``loading`` reads the state that
``checkpointing.resume`` has selected. ``destinations`` chooses the memory that it reads into, and
``filled_tensors`` spares it from reading a tensor twice. If nodes were lost, ``recovery`` and
``mirror_transfer`` first make the remaining snapshots available to all ranks.
"""
