"""The log of a job's failure notifications, which lets subscribers catch up on those that they missed.

Notifications are published in batches over a PUB socket, which can drop messages. Each batch therefore has a
sequence number, and a subscriber that detects a gap requests a replay. If the missed batches are no longer in
the log, it gets the latest notification for every replica instead. Duplicates are harmless, because applying
a notification is idempotent.

A batch can also carry a ``Regroup``, which tells the replicas to drop their cached quorum and request a new
one.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence

from procguard.wire.messages import Notice, NoticeBatch, Regroup

BATCHES_MAX = 256
REPLICAS_MAX = 10_000
"""The maximum number of replicas whose latest notification is kept."""


class NoticeLog:
    """The notifications of one job since the lighthouse started."""

    def __init__(self) -> None:
        self.seq = 0
        self._pending: list[Notice] = []
        self._recent: deque[tuple[float, NoticeBatch]] = deque(maxlen=BATCHES_MAX)
        self._last: dict[str, Notice] = {}
        self._regroup: Regroup | None = None
        """The latest ``Regroup``. Earlier ones are never replayed."""
        self._regroup_seq = 0
        """The sequence number of the batch that carried ``_regroup``, or 0 if it is not published yet."""

    def add(self, notice: Notice) -> None:
        """Add a notification to the next batch."""
        self._pending.append(notice)
        self._last.pop(notice.replica_id, None)
        self._last[notice.replica_id] = notice
        if len(self._last) > REPLICAS_MAX:
            del self._last[next(iter(self._last))]

    def regroup(self, regroup: Regroup) -> None:
        """Add a ``Regroup`` to the next batch, unless a newer one was already added."""
        if self._regroup is None or regroup.order >= self._regroup.order:
            self._regroup = regroup
            self._regroup_seq = 0

    def flush(self, epoch: int, now: float) -> NoticeBatch | None:
        """Return the batch to publish, or None if there is nothing new."""
        is_new = self._regroup is not None and not self._regroup_seq
        if not self._pending and not is_new:
            return None
        self.seq += 1
        if is_new:
            self._regroup_seq = self.seq
        batch = NoticeBatch(epoch, self.seq, tuple(self._pending), self._regroup if is_new else None)
        self._pending.clear()
        self._recent.append((now, batch))
        return batch

    def since(self, seq: int, epoch: int, same_epoch: bool, asked_at: float = 0.0) -> NoticeBatch:
        """Return one batch with everything that a subscriber has missed after batch ``seq``.

        Args:
            epoch: the lighthouse's current epoch, which increases with every start of the lighthouse.
            same_epoch: whether ``seq`` is from the current epoch. If not, ``seq`` is ignored.
            asked_at: the timestamp of the subscriber's request, which the batch echoes.
        """
        kept_from = self.seq - len(self._recent)
        if same_epoch and kept_from <= seq <= self.seq:
            missed = [batch for _, batch in self._recent if batch.seq > seq]
            notices: Sequence[Notice] = [notice for batch in missed for notice in batch.notices]
        else:
            notices = list(self._last.values())
        is_new = self._regroup_seq > (seq if same_epoch else 0)
        return NoticeBatch(epoch, self.seq, tuple(notices), self._regroup if is_new else None, asked_at)

    def latest_for(self, replica_id: str) -> Notice | None:
        return self._last.get(replica_id)

    def newest(self, count_max: int) -> list[tuple[float, Notice]]:
        """Return the most recent notifications with their publication times, newest first."""
        newest: list[tuple[float, Notice]] = []
        for when, batch in reversed(self._recent):
            newest += [(when, notice) for notice in reversed(batch.notices)]
            if len(newest) >= count_max:
                break
        return newest[:count_max]
