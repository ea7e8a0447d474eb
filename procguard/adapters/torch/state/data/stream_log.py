"""What the main process knows about the readers of a stream, and how it has them seek to a saved batch.

A *stream* is an ``IterableDataset``, of which each reader has its own copy. For one *pass* (iteration), the
log counts each reader's batches, and keeps its latest *bookmark*: a state from which it can continue. A
snapshot may need the position of a few batches ago, so the latest batches wait in ``_recent`` before they are
added to the ``_settled`` record.

The record's ``head`` lists the readers of the pass's first batches. A resume loads those again for
Accelerate's dispatcher, which pads its last batch with the first.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from procguard.adapters.torch.state.data.progress import ReplayProgress
from procguard.adapters.torch.state.data.records import Bookmark, StreamRecord
from procguard.adapters.torch.state.data.streams import Seek, SeekReply

Ask = Callable[[dict[int, Seek]], dict[int, SeekReply]]
"""Has each reader work on its request."""


class StreamLog:
    """Follows one pass. Its readers are the loader's workers, or else the main process.

    Args:
        history: how many batches ``save`` can go back.
        saved: the record at which the pass continues.
    """

    def __init__(self, readers: int, history: int, saved: StreamRecord | None = None) -> None:
        self._history = history
        self._settled = _fitted(saved, readers)
        self._recent = deque[tuple[int, Bookmark | None]]()

    @property
    def next_reader(self) -> int:
        """The reader of the first batch after a seek."""
        return self._settled["next_reader"]

    def record(self, reader: int, bookmark: Bookmark | None) -> None:
        self._recent.append((reader, bookmark))
        if len(self._recent) > self._history:
            self._add(self._settled, *self._recent.popleft())

    def save(self, batches: int, head_length: int) -> StreamRecord:
        """Return the record after ``batches`` batches. A resume delivers the first ``head_length`` again."""
        record = _fitted(self._settled, len(self._settled["batches"]))
        for entry in list(self._recent)[: max(0, batches - sum(record["batches"]))]:
            self._add(record, *entry)
        del record["head"][head_length:]
        return record

    def _add(self, record: StreamRecord, reader: int, bookmark: Bookmark | None) -> None:
        head_has_every_batch = len(record["head"]) == sum(record["batches"])
        # The dispatcher's first fetch takes at most one batch per rank, and ``history`` is more than that.
        if head_has_every_batch and len(record["head"]) < self._history:
            record["head"].append(reader)
        record["batches"][reader] += 1
        record["bookmarks"][reader] = bookmark or record["bookmarks"][reader]
        record["next_reader"] = (reader + 1) % len(record["batches"])

    def seek(
        self, ask: Ask, index: Any, report_progress: Callable[[], None]
    ) -> tuple[list[Any], list[SeekReply]]:
        """Move all readers to the saved position.

        Return the first batches, as far as the record asks for them, and the readers' last replies. ``index``
        is what the loader passes to each fetch. For a stream, it only gives the batch size.
        """
        saved = self._settled
        requests = {
            reader: Seek(batches, saved["bookmarks"][reader], saved["head"].count(reader), index)
            for reader, batches in enumerate(saved["batches"])
        }
        replies: dict[int, SeekReply] = {}
        progress = ReplayProgress(sum(saved["batches"]), report_progress)
        # A reader replies at intervals before it is done, so that a long seek is not taken for a hang.
        while requests:
            replies |= ask(requests)
            requests = {
                reader: request for reader, request in requests.items() if not replies[reader].is_done
            }
            # One rejected bookmark is enough to show, and any text sorts after the empty string.
            problem = max(reply.problem for reply in replies.values())
            progress.update(
                sum(reply.batches for reply in replies.values()),
                problem and f". The stream's state {problem}",
            )
        first_batches = [replies[reader].head.pop(0) for reader in saved["head"] if replies[reader].head]
        return first_batches, list(replies.values())


def _fitted(saved: StreamRecord | None, readers: int) -> StreamRecord:
    """Return a copy of the record. If ``num_workers`` has changed, only the number of batches is kept."""
    if saved is not None and len(saved["batches"]) == readers:
        return StreamRecord(
            batches=list(saved["batches"]),
            bookmarks=list(saved["bookmarks"]),
            head=list(saved["head"]),
            next_reader=saved["next_reader"],
        )
    total = 0 if saved is None else sum(saved["batches"])
    head_length = 0 if saved is None else len(saved["head"])
    return StreamRecord(
        batches=[len(range(reader, total, readers)) for reader in range(readers)],
        bookmarks=[None] * readers,
        head=[number % readers for number in range(head_length)],
        next_reader=total % readers,
    )
