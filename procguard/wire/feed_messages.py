"""The *feed*: the numbered events of a launch, from which each launcher builds the job's report.

A *launcher* is the ``procguard-run`` process of one node, and a *launch* is one start of the job, including
all restarts. The lighthouse (the quorum server) keeps the feed, and launchers poll it. They also add events
of their own, called *notes*. One launcher, the *writer*, stores the report.

``report.recorder`` sends the requests, and ``lighthouse.incidents.feed`` answers them. The same two messages
also carry the job's summary for dashboards and alerts (see ``account_messages``), in which case only
``job_id``, ``token``, ``account`` and ``receipt`` are used.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.account_messages import AccountReceipt, AccountReport
from procguard.wire.messages import Name, Seconds, Text, UInt63, optional_fields

NOTES_MAX = 16
CAUSE_MAX = 500
"""Senders truncate causes to this length."""


class EventKind(IntEnum):
    COMMIT = 0
    """The job reached ``step``. ``seconds`` is the total time so far in ``pause_progress()`` blocks."""
    JOIN = 1
    """The replica joins the next quorum. ``text`` is its incarnation, ``detail`` the peer it heals from."""
    QUORUM = 2
    """A quorum starts at ``step``, after a change of members or a failed step."""
    FAILURE = 3
    """``text`` is the cause, ``detail`` the source line, and ``seconds`` how long it went undetected."""
    DEPARTURE = 4
    """The replica left gracefully before the end of training."""
    FINISH = 5
    """The replica left because training is complete. ``text`` describes how it left."""
    EXCLUSION = 6
    """A quorum formed without this live replica."""
    STALL = 7
    """No step has committed for ``seconds``. ``text`` is the reason, and ``detail`` the source line."""
    NOTE = 8
    """A launcher's diagnosis of the replica's failure, with the fields of ``FAILURE``."""
    FAILED_START = 9
    """A launcher's note that an attempt failed after ``seconds``, before its first step."""
    FAILURE_ORIGIN = 10
    """A launcher's note that it terminated the replica's healthy ranks because of ``text``, on ``hosts``."""
    DEPARTURE_ORIGIN = 11
    """Like ``FAILURE_ORIGIN``, for a node that left gracefully."""
    DIVERGENCE = 12
    """A periodic check found that the replica's state differs. Without a majority, no replica is named."""


ORIGIN_KINDS = (EventKind.FAILURE_ORIGIN, EventKind.DEPARTURE_ORIGIN)
NOTE_KINDS = (EventKind.NOTE, EventKind.FAILED_START, *ORIGIN_KINDS)
"""The events that launchers supply."""


class EventCause(IntEnum):
    """What the ``text`` of a ``FAILURE`` describes, where that affects the accounting."""

    OTHER = 0
    EXIT_CODE = 1
    RANK_TERMINATED = 2
    """One of several ranks exited with 143. Its launcher may have terminated it for another rank's sake."""
    NOT_BACK = 3
    """The replica did not reconnect with all its ranks after the lighthouse restarted."""
    UNSEEN = 4
    """No lighthouse saw the failure. A launcher has inferred it from the members that remain."""
    STORAGE = 5
    """In a ``NOTE``: storage failed for ``seconds``, so no node could take the lease to host a lighthouse."""


@optional_fields("cause", "min_replicas")
class FeedEvent(NamedTuple):
    """One event. ``EventKind`` describes what ``text``, ``detail`` and ``seconds`` mean for each kind."""

    kind: EventKind
    step: UInt63 = 0
    replica: Text = ""
    hosts: tuple[Text, ...] = ()
    text: Text = ""
    detail: Text = ""
    seconds: Seconds = 0.0
    replicas: UInt63 = 0
    """The size of the full job."""
    delay_s: Seconds = 0.0
    """How long the launcher had a note before it sent it."""
    culprits: tuple[Text, ...] = ()
    """The hosts that a ``NOTE`` blames, if it has evidence from all ranks."""
    cause: EventCause | None = None
    """Set for a lighthouse's ``FAILURE``. For an earlier release, ``legacy`` derives it from ``text``."""
    min_replicas: UInt63 = 0
    """The number of replicas that the job needs for a step."""


@optional_fields("lighthouse_host", "account")
class FeedRequest(NamedTuple):
    """A launcher's request for the events that it does not have yet."""

    job_id: Name
    token: Name
    """Identifies the launcher's process."""
    feed: Text
    """The feed's name from the last answer."""
    position: UInt63
    """How many events of ``feed`` the launcher has."""
    uptime_s: Seconds
    """How long the launcher has run. A feed that has been idle for longer belongs to an earlier launch."""
    can_write: bool
    """Whether the launcher has a directory for the report, without which it cannot be the writer."""
    is_writer: bool
    """True on one node, which is the writer. Another node gets the role only while that one is silent."""
    notes: Annotated[tuple[tuple[Name, FeedEvent], ...], Meta(max_length=NOTES_MAX)]
    """Notes with unique IDs, which the launcher repeats until they are acknowledged."""
    lighthouse_host: Text = ""
    """This launcher's host, if it runs the lighthouse."""
    account: AccountReport | None = None
    """Asks for a ``receipt`` instead of events. An older lighthouse answers without one."""


@optional_fields("server", "receipt")
class FeedAnswer(NamedTuple):
    """The lighthouse's answer to a ``FeedRequest``, with the next page of events."""

    feed: Text = ""
    """The feed's name, which changes with the launch and the lighthouse. Empty if there are no events yet."""
    position: UInt63 = 0
    """The number of events before ``events``."""
    events: tuple[tuple[Seconds, FeedEvent], ...] = ()
    """The age and content of each event."""
    has_more: bool = False
    commit: tuple[Seconds, FeedEvent] | None = None
    """The latest commit, if it is newer than all events."""
    writer: Text = ""
    """The token of the launcher that stores the report."""
    noted: tuple[Name, ...] = ()
    """The IDs of the notes that this answer acknowledges."""
    uptime_s: Seconds = 0.0
    """Echoes the request, which dates an answer that was read late."""
    server: tuple[Text, Text] | None = None
    """The token and host of the launcher that runs this lighthouse, if any."""
    receipt: AccountReceipt | None = None
