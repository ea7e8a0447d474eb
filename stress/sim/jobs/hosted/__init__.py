"""Simulates jobs in which any node can host the lighthouse, with the real ``Hosting``, node list and lease.

``site`` has the nodes' clocks and links, and ``storage`` their shared directory. ``hosting`` and ``launcher``
are the launcher's threads, ``cluster`` injects the faults, and ``invariants`` checks the takeovers.

These jobs are 60% of the multi-node ``--combined`` schedules. They have spares, wall clocks that differ by
hours, and clock rates that differ by up to 10%. Hosts are lost, replaced, frozen or cut off, and storage is
slow, hung or failing. Partitions do not cut collectives.
"""
