"""The data position: where a training loop is in its epoch, and the way back there after a restart.

Running iterators cannot be saved. So this package records what the loop has done with them, and a resume does
the same again, while loading as few samples as it can. Start with ``position``. The terms are:

- *request*: one ``iter`` or ``next`` call of the training loop.
- *wrapper*: an iterable between the loop and a ``DataLoader``, such as Accelerate's, or a generator.
- *pass*: one iteration over a loader.
- *draw*: taking the indices of one batch from the sampler.
- *origin*: the instant from which requests are recorded, usually the start of the current epoch.
- *replay*: repeating those requests after a restart.
- *placeholder*: what a replay yields instead of loading a batch that was already trained.
- *turn*: a call of an iterator that drew random numbers, or before which the script set a number.
- *stream*: an ``IterableDataset``. A *bookmark* is its own state, with checksums of the next batches.

The modules are:

- ``position``: the loaders that the training loop reads. ``layers``: their wrappers and kept iterators.
- ``journal``: the requests and passes that a resume repeats, from their ``origin``, with their ``turns``.
- ``replay``: repeats them. ``caveats``: why that may not be exact.
- ``other_loaders``: the persistent workers of the rest.
- ``tracker``: follows one ``DataLoader``. ``workers``: its counterpart in the loader's worker processes.
  ``worker_changes``: what a dataset changes there. ``worker_log``: the states that the workers send back.
- ``streams``: reads an ``IterableDataset`` and returns it to a batch, with ``stream_members`` and
  ``stream_variables``. ``stream_log``: its counterpart in the main process.
- ``dispatch``: streams that rank 0 reads for all ranks.
- ``progress``: the console lines of a long replay.
- ``first_batch`` and ``contents``: check in a resume that the data is still the same.
- ``script_loaders``: finds the steps of a hand-written loop. ``followed``: one of its loaders, whose ``iter``
  is taken over by ``interception``.
- ``recording``: the choice of the origin, the counters and states of a pass, and unfollowed iterators.
- ``records``: what they store.
"""
