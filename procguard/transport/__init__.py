"""The network layer between ProcGuard's processes, such as trainers and the lighthouse (quorum server).

``base`` defines the interface, and ``zmq`` implements it. This layer treats messages as opaque bytes, called
*frames*. ``procguard.wire`` defines their format.

Two modules work within one node: ``address_file`` redirects its processes to a new lighthouse, and
``progress_channel`` carries a worker's progress reports.
"""

from __future__ import annotations
