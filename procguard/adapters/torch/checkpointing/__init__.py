"""Saves the training state to in-memory snapshots and on-disk checkpoints, and resumes from them.

``Snapshotter`` is the main class. Scripts use it through ``TrainingManager`` or, if they have no ``Manager``,
through ``Checkpointer``. The storage layer is in ``procguard.snapshots``.
"""
