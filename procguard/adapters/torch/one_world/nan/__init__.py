"""Weights that become NaN: ``scan`` finds them, ``rules`` decides, and ``watch`` acts.

``gradients`` finds the rank on which a NaN begins.
"""
