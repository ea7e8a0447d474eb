"""The parts of ``Snapshotter`` that take snapshots and write checkpoints.

After a step, ``voting`` decides whether to save, and ``pool`` provides the buffer. ``live_state`` finds the
tensors, and ``replication`` tells which of them other ranks have too. ``layout`` places them in the buffers,
and ``copying`` copies them once ``side_streams`` has waited for other CUDA streams. ``background`` verifies
the copies that overlap with training, and ``device_hashes`` hashes tensors on a GPU. ``shutdown`` writes the
final checkpoint, for which ``final_gather`` replaces a collective.
"""
