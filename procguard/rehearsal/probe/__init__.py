"""The code that a rehearsal loads into each worker. ``hooks`` installs the other modules."""
