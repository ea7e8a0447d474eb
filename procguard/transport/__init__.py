"""The network layer between ProcGuard's processes, such as trainers and the lighthouse (quorum server).

``base`` defines the interface, and ``zmq`` implements it. This layer treats messages as opaque bytes, called
*frames*. ``procguard.wire`` defines their format.
"""

from __future__ import annotations
