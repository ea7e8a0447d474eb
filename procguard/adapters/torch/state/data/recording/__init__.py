"""The records from which a resume returns to its position in the data.

The parent package and the front ends update them while the loop trains:

- ``pass_log``: the batches of one iteration over a ``DataLoader``.
- ``loader_states``: the RNG state and the attributes that decide a loader's next samples.
- ``dataset_history``: the changes of a dataset that outlives its loaders.
- ``origin_choice``: the instant from which a resume repeats the loop's ``iter`` and ``next`` calls.
- ``unfollowed``: the iterators whose position is not saved.
"""
