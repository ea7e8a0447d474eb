"""Weights that become NaN: ``scan`` finds them, ``rules`` decides, and ``watch`` acts."""
