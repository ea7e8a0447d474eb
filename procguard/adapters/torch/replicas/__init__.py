"""Training under a ``Manager``: ``prepare()``, and what the frameworks' adapters for replicas build on.

Each directory imports only from those listed below it:

- ``trainers``: what the Lightning, Transformers and Accelerate adapters share.
- ``setup``: the options and the builder behind every front end.
- ``wrappers``: the model and optimizers that ``prepare()`` returns.
- ``manager``: ``TrainingManager``, which connects the rows below, and its checkpoints.
- ``repeats``: gradient outliers and audits.
- ``verification``: detection of diverged replicas.
- ``data``, ``gradients``: which samples a rank gets; how gradients are averaged and applied.
- ``loop``: the position of the script's loop. ``loop/guesses`` holds every guess about what a script means.
"""
