"""Runs the replica groups of one node (``--replicas``), each on a thread of the launcher.

``launcher`` joins the job and waits for a node rank. ``machine`` then decides which groups run, and the
node's exit code. ``loop`` carries that out, with one ``group_thread`` per group.
"""

from __future__ import annotations
