"""Seeded fuzzing of the decoders (``codec``) and of a running lighthouse (``live``)."""
