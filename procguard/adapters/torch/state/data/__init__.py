"""The data position: where a training loop is in its epoch, and the way back there after a restart.

- ``position``: the loaders that the training loop reads.
- ``other_loaders``: the persistent workers of the rest.
- ``tracker``: follows one ``DataLoader``. ``workers``: its counterpart in the loader's worker processes.
- ``records``: what they store.
"""
