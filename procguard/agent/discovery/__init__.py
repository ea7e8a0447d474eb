"""Finds the job's lighthouse, and hosts it on this node if that is this node's turn.

- ``replicas`` connects a job with ``--replicas``. ``rendezvous`` connects the nodes of one group, in the mode
  that ``endpoints`` derives from torchrun's options, or else ``torch_rendezvous`` does.
- Both then follow ``hosting``, the state machine that moves the lighthouse when its node is lost.
  ``hosting_thread`` performs its I/O, and ``embedded_lighthouse`` runs the process. ``hosting_state`` and
  ``hosting_types`` hold its records.
- ``moved_lighthouse`` lets a late node find a lighthouse that has moved.
- ``directory_report`` learns a checkpoint directory that only the script specifies.

``procguard.lighthouse.lease`` stores the lease, and ``procguard.lighthouse.node_list`` is the server's side.
"""

from __future__ import annotations
