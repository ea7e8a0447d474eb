"""The stored form of a data position.

A *pass* is one iteration over a loader. A *draw* takes the indices of one batch from the sampler, and without
workers also loads the batch.

A resume *replays* the loop's ``iter`` and ``next`` calls since the *origin*, usually the start of the epoch.
It yields dummies (*placeholders*) for trained batches. A *stream* is an ``IterableDataset``, and its
*readers* are the loader's workers, or else the main process.

Checkpoints contain these field names, so they must not change. The records nest like this::

    ScriptLoadersRecord             only in a hand-written loop
      FollowedRecord                for each loader that ``Checkpointer`` was given
        PositionRecord              the outermost record under a framework
          JournalRecord             the loop's calls since the origin
          LoaderRecord              for each pass that a replay repeats, usually one
            PassRecord              the sampler's draws, or a StreamRecord with its Bookmarks
            WorkersRecord
            FirstBatchRecord
"""

from __future__ import annotations

from typing import Any, TypedDict

from procguard.adapters.torch.state.attributes import AttributesRecord
from procguard.adapters.torch.state.rng import Sources

INDEX_CHECK = 0
BATCH_CHECK = 1
"""The places of the two checksums in the ``check`` of a pass."""


class RandomState(TypedDict):
    """What decides the next samples at one instant."""

    rng: dict[str, Any]
    """The global RNG state."""
    attributes: AttributesRecord
    """The attributes of the dataset, the sampler and the collate function."""


class Bookmark(TypedDict):
    """A stream's own state, and what proves in a resume that the state is exact."""

    batch: int
    """How many batches its reader had loaded."""
    states: Any
    random: RandomState
    later_rng: list[dict[str, Any]]
    """The global RNG state before each further batch of ``checksums``. Empty in a worker."""
    members: dict[str, dict[str, str]]
    """The stream's attributes after the next batch. See ``stream_members``."""
    checksums: list[list[int]]
    """The checksums of the next batches."""
    variables: list[str]
    """The script's variables after those batches. See ``stream_variables``."""


class StreamRecord(TypedDict):
    """The skipped batches of a stream."""

    batches: list[int]
    """How many of them each reader has loaded."""
    bookmarks: list[Bookmark | None]
    """Each reader's latest bookmark."""
    head: list[int]
    """The readers of the first batches, as far as a resume delivers those again."""
    next_reader: int


class Turn(TypedDict):
    """The inputs of one ``next`` call in which a sampler or wrapper may have reshuffled."""

    numbers: list[tuple[str, str, Any]]
    """The owner, the key and the value of each numeric attribute that the script sets, such as ``epoch``."""
    random: Sources | None


class TurnsRecord(TypedDict):
    calls: int
    turns: dict[int, Turn]
    has_gaps: bool
    """Whether some turns were dropped to save space."""


class ReloadRecord(TypedDict):
    """Where a pass was at the origin. A resume that cannot use placeholders loads it from there."""

    skipped: int
    states: dict[int, RandomState]
    """The state of each worker."""
    stream: StreamRecord | None


class _OptionalPassEntries(TypedDict, total=False):
    stream: StreamRecord | None
    turns: TurnsRecord | None
    """The inputs of a custom sampler's calls."""
    reload: ReloadRecord | None


class PassRecord(_OptionalPassEntries):
    """How far one pass had come, and the states from which a resume repeats its draws."""

    start: RandomState
    draws: dict[int, RandomState]
    """The state before the first draw, and before each one that was made ahead of the training loop."""
    skipped: int
    """How many draws a resume makes without loading their samples."""
    placeholders: int
    """How many batches the training loop had received. A resume yields empty ones in their place.
    They count from the origin, so they are fewer than ``skipped`` if the pass began in an earlier epoch."""
    check: list[int] | None
    """Checksums of the indices and of a stream's latest batch, which differ if the data has changed."""


class _OptionalWorkersEntries(TypedDict, total=False):
    undelivered: list[tuple[int, str]]
    """The worker and the indices of each batch that was loaded ahead in a pass that the loop left early."""


class WorkersRecord(_OptionalWorkersEntries):
    base_seed: int
    states: dict[int, RandomState]
    """Each worker's state before the first batch that it has to load again."""
    dataset: AttributesRecord | None
    """The dataset as it was when persistent workers started, since they see no later change."""
    are_lost: bool
    """Whether the workers had loaded batches that never arrived, and that cannot be loaded again."""


class FirstBatchRecord(TypedDict):
    """The first batch of the latest pass that has loaded one."""

    index: str
    state: RandomState | None
    """The state of the process that has loaded the batch, just before. None for a new worker."""
    base_seed: int | None
    """None without workers."""
    checksums: list[int]
    selection: int | None
    """If that pass is over, a checksum of the rows that the dataset now selects."""


class _OptionalLoaderEntries(TypedDict, total=False):
    first_batch: FirstBatchRecord | None
    first_generators: int
    """For an evaluation loader, the checksum of its own generators before its first pass."""
    has_ended: bool
    """Whether a later record describes a later pass over the same loader."""


class LoaderRecord(_OptionalLoaderEntries):
    """A ``DataLoader`` during one pass, or between two. A loader with two recent passes has two records."""

    attributes: AttributesRecord
    """The attributes of the dataset, the sampler and the collate function when the snapshot was taken."""
    current_pass: PassRecord | None
    """None between two passes."""
    workers: WorkersRecord | None
    total: int
    """The batches that all passes have yielded."""


class StatefulRecord(TypedDict):
    """A loader with its own ``state_dict``, such as ``StatefulDataLoader``."""

    state: Any
    attributes: AttributesRecord


class OtherLoadersRecord(TypedDict):
    loaders: dict[str, list[LoaderRecord | None]]
    """By the description of a loader, in the order of their first passes."""
    reused: list[str]
    """The descriptions under which a loader has had several passes."""


class Slot(TypedDict):
    """A wrapper's ``self.it = iter(loader)``. ``owner`` and ``loader`` index the wrappers and loaders."""

    owner: int
    key: str
    loader: int


class JournalRecord(TypedDict):
    """What has happened since the origin."""

    epochs: Any
    """The number of ``iter`` and ``next`` calls in each epoch."""
    counts: Any
    """The number of batches in each pass. Like ``epochs``, an array, which a snapshot need not traverse."""
    entries: list[int]
    """The index in ``counts`` of each record in the position's ``loaders``."""
    slots: list[Slot]
    turns: TurnsRecord | None
    is_one_shot: bool
    """Whether an iterator that cannot start over, such as a generator, existed at the origin."""
    is_regular: bool
    """Whether the wrappers took batches at a steady rate, and so neither filter nor pack them."""
    is_truncated: bool
    """Whether a generator was read before the origin, so that a resume is not exact."""
    idle: dict[int, LoaderRecord]
    """The loaders whose latest pass was before the origin, by their index in ``Layers``."""


class _WrapperEntries(TypedDict, total=False):
    wrappers_at_start: AttributesRecord
    wrappers: AttributesRecord


class _OptionalPositionEntries(_WrapperEntries, total=False):
    journal: JournalRecord
    """Without it, the origin is the start of the epoch, and each loader has one record."""
    omitted: int
    """How many of the batches after the first a replay does not fetch. See ``dispatch``."""


class PositionRecord(_OptionalPositionEntries):
    """The whole data position of one rank."""

    batches: int
    """How many batches of this epoch the training loop has received."""
    rng: dict[str, Any] | None
    """The global RNG state at the origin."""
    loaders: list[LoaderRecord]
    stateful: list[StatefulRecord] | None
    others: OtherLoadersRecord
    is_exact: bool
    """False if another number of ranks saved the position."""


class FollowedRecord(_WrapperEntries):
    """One loader of a hand-written loop. Most fields describe its latest pass.

    The checkpoints of an earlier release have the wrappers' entries here, not in ``position``.
    """

    number: int
    """Counts the loader's passes in this epoch from 1. It is 0 if the pass began earlier."""
    serial: int
    """Orders the passes of all loaders by their start."""
    offset: int
    """Converts a batch's index in the pass to its index in the epoch's loop."""
    untrained: int
    """How many of the fetched batches a resume delivers again, because their step had not ended."""
    is_open: bool
    is_inner: bool
    """Whether the pass began inside the loop over another loader."""
    is_exhausted: bool
    trained: list[int]
    """The numbers of this epoch's passes whose loop has made an optimizer update."""
    length: int | None
    batch_size: int | None
    position: PositionRecord
    random: list[tuple[int, Sources]]
    """The RNG state before some fetches, by their index. That of ``iter`` is -1."""
    first_checksums: list[int]


DatasetChanges = dict[str, AttributesRecord]
"""What training had changed in each of a loader's datasets before the script created that loader."""


class _DatasetEntries(TypedDict, total=False):
    """The checkpoints of earlier releases lack these."""

    dataset_changes: dict[str, DatasetChanges]
    """By the index of each loader that this epoch has created."""


class ScriptLoadersRecord(_DatasetEntries):
    loaders: list[FollowedRecord | None]
    """None for a loader that has had no pass."""
    leader: int | None
    """The index of the loader whose request has ended the step. None between two epochs."""
    others: OtherLoadersRecord
    ranks: int
    batches_per_step: int


def new_pass(start: RandomState) -> PassRecord:
    return PassRecord(start=start, draws={}, skipped=0, placeholders=0, check=None)


def without_placeholders(record: LoaderRecord) -> LoaderRecord:
    """Return a record that loads each batch since the origin, for a wrapper that reads or caches them."""
    current = record["current_pass"]
    workers = record["workers"]
    if current is None:
        return record
    # A stream has the states from the start of its pass.
    states = workers["states"] if workers and current.get("stream") else {}
    reload = current.get("reload") or ReloadRecord(skipped=0, states=states, stream=None)
    return {
        **record,
        "current_pass": {
            **current,
            "skipped": reload["skipped"],
            "placeholders": 0,
            "stream": reload["stream"],
        },
        "workers": workers and {**workers, "states": reload["states"]},
    }
