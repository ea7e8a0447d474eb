"""The parts of a job's state."""
