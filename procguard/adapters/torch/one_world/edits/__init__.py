"""What happens if a Trainer's script is edited before it resumes.

- ``schedules``: restores the arguments of the learning rate schedulers.
- ``settings``: lists the differences from the saved job in one message.
- ``arguments``, ``fingerprints``: what that compares of each framework, the base model and the data.
- ``traits``: what tells the trials and folds of one script apart.
"""
