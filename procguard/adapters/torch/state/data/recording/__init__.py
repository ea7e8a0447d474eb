"""What ``position``, ``tracker`` and ``other_loaders`` keep up to date while the loop trains."""
