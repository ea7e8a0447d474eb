"""Communication between a guard and its workers, selected by ``communication.adapter_type``.

Start with ``base``, the interface that custom adapters implement too. With ``zmq``, workers connect to a port
of the guard. ``lighthouse`` monitors workers that are members of a lighthouse. ``mock``, the default, sends
nothing.
"""

from __future__ import annotations
