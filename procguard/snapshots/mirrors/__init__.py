"""Mirrors: copies of a node's snapshots in the memory of another node.

``schedule`` decides which snapshots are mirrored. A trainer passes its decisions through ``link`` to the
``service`` in its node's snapshot server, which uses ``transfer`` to copy them into another node's ``store``.
"""
