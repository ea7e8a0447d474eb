"""Copies a training state into snapshots, and resumes from them.

``Snapshotter`` is the main class. ``TrainingManager`` calls it for scripts that use ``prepare`` or a training
framework. ``Checkpointer`` calls it for scripts without a Manager. ``procguard.snapshots`` manages the
snapshots' buffers and files.
"""
