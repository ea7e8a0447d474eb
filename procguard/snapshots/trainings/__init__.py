"""The trainings in a job's checkpoint directory, each with its own subdirectory and identity.

One script can run several *trainings*, such as the folds of a cross-validation. ``identity`` tells them
apart, ``files`` finds their directories, and ``kept_files`` keeps a finished training's best model.
"""
