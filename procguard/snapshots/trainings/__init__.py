"""The trainings in a job's checkpoint directory, each with its own subdirectory and identity."""
