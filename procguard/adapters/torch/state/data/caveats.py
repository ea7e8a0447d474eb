"""The reasons for which a resume may not lead to the same batches. A job warns of them in advance.

A resume repeats the training loop's ``iter`` and ``next`` calls (*requests*) since the *origin*, usually the
start of the epoch. At each snapshot, ``DataPosition`` calls ``caveat_of``, whose text completes a warning. It
detects ``STATEFUL_WORKERS`` and ``UNFOLLOWED`` itself.
"""

from __future__ import annotations

import itertools

from procguard.adapters.torch.state.data.layers import Layers
from procguard.adapters.torch.state.data.origin import REREAD_MAX, Origin

OVERLAP = "two iterators read the same DataLoader at a time. Give each its own DataLoader"
UNORDERED = "the order of the batches depends on timing. Create the DataLoader with in_order=True"
STREAM_LEFT_EARLY = (
    "several persistent workers read a stream that the loop leaves early, so their RNG state is unknown. "
    "Set persistent_workers=False"
)
STATEFUL_WORKERS = (
    "the loader's own state lacks the RNG state of its workers. If they draw random numbers, use a plain "
    "DataLoader"
)
WORKER_LIST = (
    "the dataset changes one of its lists in the loader's workers. If later samples depend on that list, "
    "give the dataset state_dict() and load_state_dict()"
)
CYCLE = (
    "itertools.cycle keeps batches, which no snapshot holds. Repeat the loader with "
    "`while True: yield from loader`"
)
TRUNCATED = "an iterator without state_dict() began too many epochs ago, or before the loaders were recreated"
EARLY_ITERATOR = (
    "the batches come from an iterator that was created before training and has no state_dict(). A resume "
    f"reads it again, without most of its random numbers, and only for about {REREAD_MAX:,} batches of "
    "earlier epochs. Read a DataLoader, and create its iterator on first use"
)
OTHER_THREAD = "the training thread does not read the DataLoader itself. Use its num_workers to read ahead"
UNFOLLOWED = (
    "the script keeps a DataLoader's iterator across steps, and a restart begins it again. Pass that loader "
    "as a training loader and create its iterator during training, or create a new one for each evaluation"
)
UNSAVED_DATA = (
    "training has changed {}, which cannot be saved. Derive it from the epoch at the start of every epoch, "
    "or give its owner state_dict() and load_state_dict()"
)
IRREGULAR = "the code around the DataLoader drops, joins or buffers batches. Do that in the dataset"


def caveat_of(origin: Origin, layers: Layers) -> str:
    """Return the first reason that applies, or an empty string.

    ``layers`` is what the loop *could* read: its wrappers, and a tracker for each ``DataLoader`` in them. The
    origin's ``journal`` is what it *has* read: the requests, and the trackers of the loaders that served
    them.
    """
    journal = origin.journal
    has_requested_batches = journal.requests > len(journal.epochs)  # each epoch also has one ``iter``
    # A script's own wrapper has delivered batches, but no request has called ``iter`` on a ``DataLoader``.
    is_untracked = layers.is_custom and not journal.counts and has_requested_batches
    # To save space, a snapshot has only the length of an old (*spent*) iteration, and drops some RNG states.
    # Both matter only to a wrapper that does not pass batches on at a steady rate.
    lacks_rng_states = origin.turns is not None and origin.turns.has_gaps
    lacks_history = journal.has_spent_passes or lacks_rng_states
    unsaved = [path for tracker in journal.trackers for path in tracker.unsaved_data]
    reasons = {
        OVERLAP: any(tracker.has_overlapping_passes for tracker in journal.trackers),
        UNORDERED: not all(tracker.is_ordered for tracker in journal.trackers),
        STREAM_LEFT_EARLY: any(tracker.has_lost_workers for tracker in journal.trackers),
        WORKER_LIST: any(tracker.has_unsaved_list for tracker in journal.trackers),
        # ``hidden`` has the wrappers' iterators whose position cannot be read.
        CYCLE: any(isinstance(kept, itertools.cycle) for kept in layers.kept_iterators().hidden),
        TRUNCATED: origin.is_truncated,
        # One-shot: an iterator that cannot start over, such as a generator, existed at the origin.
        EARLY_ITERATOR: is_untracked and journal.is_one_shot,
        # The wrapper has a ``DataLoader``, and only the training thread's ``iter`` calls are seen.
        OTHER_THREAD: is_untracked and bool(layers.trackers),
        IRREGULAR: layers.is_custom and not journal.is_regular and lacks_history,
        UNSAVED_DATA.format(" and ".join(unsaved[:2])): bool(unsaved),
    }
    return next((text for text, applies in reasons.items() if applies), "")
