"""Healing: a replica that is behind fetches the state of an up-to-date replica over HTTP.

``transport`` is the entry point that the Manager uses. ``server`` serves a state dict, ``fetch`` downloads
one, and ``stream`` serializes it without pickle.

``state_checksum`` lets replicas compare their states. The other modules support the transfer, for example by
skipping arrays that this rank already has (``reuse``).
"""

from __future__ import annotations
