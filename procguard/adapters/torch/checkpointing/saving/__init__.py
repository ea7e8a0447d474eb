"""The parts of ``Snapshotter`` that take snapshots and write checkpoints.

After a step, ``voting`` decides whether to save, and ``pool`` provides the buffer. ``live_state`` finds the
tensors, and ``replication`` tells which of them other ranks have too. ``copying`` copies them, and
``background`` verifies the copies that overlap with training. ``shutdown`` writes the final checkpoint, for
which ``final_gather`` replaces a collective.
"""
