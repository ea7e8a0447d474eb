"""Jobs without replicas: one ``torch.distributed`` world, which restarts as a whole after a failure.

Each front end describes its job with a ``JobState``, and tells a ``Session`` when a step has ended:

- ``checkpointer``: for a script's own loop.
- ``transformers``, ``lightning``: for ``--auto-prepare``. They wrap functions of the framework's loop, to
  take a snapshot just before it fetches the first batch of a step, and to return it there after a restart.
  Each holds all private names of its framework that this package uses, and neither imports its framework.
- ``trainer_session``, ``manager``: what those two share.
- ``lightning_hooks``, ``lightning_ranks``: Lightning's checkpoint hooks, and its choice of devices.
"""
