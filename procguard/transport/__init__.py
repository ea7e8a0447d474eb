"""Frames from process to process: what the lighthouse, a member and a guard hold of the network.

``base`` is the interface; open it first. ``zmq`` implements it. Frames are bytes here;
``procguard.wire`` gives them a meaning.
"""

from __future__ import annotations
