"""Snapshots and exact resumes for a framework's own training loop: ``--auto-prepare`` without replicas.

An observer replaces nothing. It takes a snapshot just before the loop fetches the first batch of a step, and
a resume returns the loop to that point. No module here imports a framework.

- ``choice``: which jobs are observed, and in which directory. It does not import PyTorch.
- ``for_transformers``, ``for_lightning``: where each loop is observed, and its own counters.
- ``training``: the ``Checkpointer`` that both use. ``ddp_state``: what DDP learns in its first steps.
- ``position``, then ``loader_tap``: the place in an epoch, and the record of one ``DataLoader``.
- ``attributes``, then ``values``: the changed attributes of modules and callbacks, and their encoding.
"""
