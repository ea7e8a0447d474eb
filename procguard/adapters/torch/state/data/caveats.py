"""The reasons for which a replay may not lead to the same batches. A job reports them before it fails.

A *replay* returns the loaders to their position after a restart. It repeats the training loop's ``iter`` and
``next`` calls since the *origin*, usually the start of the epoch. Each text here completes a warning.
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
    """Return the first reason that applies, or an empty string."""
    journal = origin.journal
    # ``counts`` has one item per iteration over a ``DataLoader``, and each epoch has one ``iter`` request. So
    # the loop has requested batches from a script's own wrapper, but no tracked loader has served them.
    is_untracked = layers.is_custom and not journal.counts and journal.requests > len(journal.epochs)
    # Of a *spent* iteration, only the length is saved. A *gap* is an RNG state that was dropped to save
    # space. Both matter only to a wrapper that does not pass batches on at a steady rate.
    lacks_history = journal.has_spent_passes or (origin.turns is not None and origin.turns.has_gaps)
    unsaved = [path for tracker in journal.trackers for path in tracker.unsaved_data]
    reasons = {
        OVERLAP: any(tracker.has_overlapping_passes for tracker in journal.trackers),
        UNORDERED: not all(tracker.is_ordered for tracker in journal.trackers),
        STREAM_LEFT_EARLY: any(tracker.has_lost_workers for tracker in journal.trackers),
        WORKER_LIST: any(tracker.has_unsaved_list for tracker in journal.trackers),
        CYCLE: any(isinstance(kept, itertools.cycle) for kept in layers.kept_iterators().hidden),
        TRUNCATED: origin.is_truncated,
        # One-shot: an iterator that cannot start over, such as a generator, existed at the origin.
        EARLY_ITERATOR: is_untracked and journal.is_one_shot,
        OTHER_THREAD: is_untracked and bool(layers.trackers),
        IRREGULAR: layers.is_custom and not journal.is_regular and lacks_history,
        UNSAVED_DATA.format(" and ".join(unsaved[:2])): bool(unsaved),
    }
    return next((text for text, applies in reasons.items() if applies), "")
