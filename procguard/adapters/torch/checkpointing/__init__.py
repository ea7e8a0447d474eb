"""Copies a training state into snapshots, and resumes from them.

``snapshotter`` is the core. ``TrainingManager`` drives it for ``prepare`` and the frameworks, and
``Checkpointer`` for scripts without a Manager. ``procguard.snapshots`` has the buffers and the files.
"""
