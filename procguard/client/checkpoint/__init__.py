"""Healing: a replica that is behind fetches the state of an up-to-date replica over HTTP.

Read ``transport`` first: it is the Manager's interface. ``server`` serves a state, ``fetch`` downloads it,
and ``stream`` serializes state dicts without pickle.
"""

from __future__ import annotations
