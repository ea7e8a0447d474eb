"""One DDP loop, as each tool needs it. The lines that differ from ``plain.py`` are counted."""
