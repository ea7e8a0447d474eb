"""The parts of ``Snapshotter`` that take snapshots and write checkpoints.

After a step, ``voting`` decides whether to save, and ``pool`` provides the buffer. ``live_state`` finds the
tensors, and ``copying`` copies them. ``shutdown`` writes the final checkpoint.
"""
