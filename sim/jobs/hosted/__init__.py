"""Simulates jobs in which any node can host the lighthouse, with the real ``Hosting``, roster and lease.

``site`` has the nodes' clocks and links, and ``storage`` their shared directory. ``hosting`` and ``launcher``
are the launcher's threads, ``cluster`` injects the faults, and ``invariants`` checks the takeovers.
"""
