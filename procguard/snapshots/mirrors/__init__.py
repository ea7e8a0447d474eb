"""Mirrors: copies of a node's snapshots in the memory of another node.

``schedule`` decides which snapshots are mirrored. A trainer passes its decisions through ``link`` to the
``service`` in its node's keeper, which uses ``transfer`` to copy them into the ``store`` of another keeper.
"""
