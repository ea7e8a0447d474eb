"""A hang detector in virtual time."""

from __future__ import annotations

from procguard.agent.hangs.liveness import SharedDetector


class Detector(SharedDetector):
    """Forwards each attribute to the detector, after advancing it to the clock's time."""

    def __getattr__(self, name):
        with self as detector:
            return getattr(detector, name)
