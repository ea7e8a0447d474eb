"""Posts a launcher's alerts to the webhook, and remembers which of them need no further post.

An alert has the same key on all nodes. It is *new* until ``post`` has *queued* it. When the webhook's thread
has finished with it, it is *done*, even if the webhook has rejected it. It is also done once any other node
has posted it.

There is one exception. If a node loses its network, the job fails, and so does the post about that failure. A
failed post that was queued while the job was down is therefore *postponed*, and becomes new again afterward.

``Publisher`` calls ``renew_postponed`` once the outage has passed, and ``mark_done`` for the other nodes'
posts. It mutes posts if a lighthouse of an earlier release may send them to the same URL.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator
from functools import partial
from queue import SimpleQueue

from procguard.system.network.webhook import Webhook
from procguard.wire.account_messages import END, Alert

FLUSH_S = 7.0


class AlertOutbox:
    """The state of each alert on this node. Without a ``url``, every post succeeds immediately."""

    def __init__(self, url: str) -> None:
        self.queued: dict[str, None] = {}
        """The keys that this node has queued, as an ordered set. Only ``renew_postponed`` removes any."""
        self.done: dict[str, None] = {}
        self._queued_while_down: set[str] = set()
        self._postponed: set[str] = set()
        self._results: SimpleQueue[tuple[str, bool]] = SimpleQueue()
        """Filled by the webhook's thread."""
        self._webhook = Webhook(url) if url else None

    @property
    def has_webhook(self) -> bool:
        return self._webhook is not None

    def only_new(self, alerts: Iterable[Alert]) -> list[Alert]:
        return [alert for alert in alerts if alert.key not in self.done and alert.key not in self.queued]

    def post(self, alerts: list[Alert], *, is_job_down: bool, is_muted: bool) -> None:
        """Queue alerts without blocking. If ``is_muted``, they succeed without being sent."""
        for alert in alerts:
            self.queued[alert.key] = None
            if is_job_down:
                self._queued_while_down.add(alert.key)
            on_result = partial(self._on_result, alert.key)
            if self._webhook is None or is_muted:
                on_result(True)
            else:
                self._webhook.send({**alert._asdict(), "time": time.time()}, on_result)

    def _on_result(self, key: str, was_accepted: bool) -> None:
        self._results.put((key, was_accepted))

    def collect_results(self) -> Iterator[str]:
        """Mark each finished post as postponed or done, and yield the keys that are done."""
        while not self._results.empty():
            key, was_accepted = self._results.get()
            was_job_down = key in self._queued_while_down
            self._queued_while_down.discard(key)
            if was_job_down and not was_accepted:
                self._postponed.add(key)
            else:
                self.done[key] = None
                yield key

    def mark_done(self, keys: Iterable[str]) -> None:
        self.done |= dict.fromkeys(keys)

    def renew_postponed(self) -> None:
        while self._postponed:
            self.queued.pop(self._postponed.pop(), None)

    def close(self) -> None:
        """Close the webhook. Only the alert for the job's end, which leaves nothing to delay, is awaited."""
        if self._webhook is not None:
            if END in self.queued:
                self._webhook.flush(FLUSH_S)
            self._webhook.close()
