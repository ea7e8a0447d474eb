"""The stored record of one launch. Times are Unix seconds. New fields need defaults.

A *launch* is one run of ``procguard-run`` on all of a job's nodes, with all of its restarts. ``accounting``
builds its record from events, and one node, the *writer*, stores it in the checkpoint directory.

The events come in a numbered sequence, the *feed*: the lighthouse's with replicas, and otherwise a launcher's
own. In a *takeover*, another node replaces that source, and continues the record with a new feed.
"""

from __future__ import annotations

from heapq import merge
from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType

from procguard.report.facts import Code, Facts
from procguard.wire.feed_messages import EventCause
from procguard.wire.messages import Text, UInt63

INTERNAL_ERROR = "ProcGuard had an internal error"
"""Begins a root cause that counts against no host. Lighthouses of all releases pass that text on."""
VERSION = 1
Time = Annotated[float, Meta(ge=0, le=1e11)]
INCIDENTS_MAX = 1_000
SPANS_MAX = 5_000
HOSTS_MAX = 5_000
FEEDS_MAX = 100
DIVERGENCES_MAX = 100
DELIVERED_MAX = 4 * INCIDENTS_MAX
_BOUNDED = Meta(max_length=4 * HOSTS_MAX)
_FEW = Meta(max_length=2 * INCIDENTS_MAX)
"""Writers keep the limits above. Readers reject a record far beyond them, which could take minutes."""
Hosts = Annotated[tuple[Text, ...], _BOUNDED]
Outcome = Literal["finished", "stopped", "failed"]
Kind = Literal["failure", "departure", "exclusion", "stall", "divergence"]
CATEGORIES = {
    "detection": "Detection",
    "restart": "Restart",
    "healing": "Healing",
    "repeated": "Repeated steps",
    "stalls": "Stalls",
    "stragglers": "Stragglers",
}
"""The parts of lost time, with their labels."""


class Incident(Struct, frozen=True):
    """A failure or another event that has disturbed training, with its cause and its cost."""

    key: str
    """The same on all nodes. It begins with "<feed>/", or without replicas with "<attempt>/"."""
    kind: Kind
    at: Time
    """When the incident began, which is before it was detected."""
    step: UInt63
    replica: Text
    hosts: Hosts
    cause: Text
    root_cause: Text = ""
    """The launcher's diagnosis."""
    line: Text = ""
    """The line of source code at which the replica failed or stalled, if known."""
    remaining: UInt63 = 0
    """How many of the job's ``replicas`` were still training."""
    replicas: UInt63 = 0
    back_s: Time | None = None
    """The time from ``at`` until the job committed a step with the replica, or any step after a stall."""
    back_step: UInt63 | None = None
    healed_from: Text = ""
    steps_lost: UInt63 = 0
    """Committed steps that were rolled back."""
    lost_s: Time = 0.0
    """How long the whole job paused, including repeated steps. Overlapping incidents each show all of it."""
    share_s: Time = 0.0
    """``lost_s``, divided among overlapping incidents."""
    moved_to: Hosts = ()
    """The hosts on which the replica came back, if it left any of ``hosts``."""
    is_superseded: bool = False
    """Set on a stall if the stalled replica then dropped out. That later incident is listed instead."""
    has_origin: bool = False
    """Whether the kind, hosts and cause come from an ``Origin``."""
    has_culprits: bool = False
    """Whether the hosts come from a ``Note``, which takes precedence over an ``Origin``."""
    cause_kind: EventCause | UnsetType = UNSET
    min_replicas: UInt63 | UnsetType = UNSET

    @property
    def has_recovered(self) -> bool:
        return self.back_s is not None

    def ends(self, attempt: str) -> bool:
        """Return whether this incident has interrupted that attempt of a job without replicas."""
        return self.kind != "stall" and self.key.startswith(f"{attempt}/")


class NodeEvent(Struct, frozen=True):
    """A failure, departure or internal error on one node, which the other nodes may not have seen."""

    kind: Literal["failure", "departure", "error"]
    at: Time
    hosts: Hosts
    cause: Text
    step: UInt63
    attempt: Text
    launched_at: Time
    """When the node's launcher started."""
    token: Text = ""
    """The ID of that launcher. Earlier releases omit it."""


class Origin(Struct, frozen=True):
    """Why a launcher terminated a replica's healthy ranks, whose exit the lighthouse may see first."""

    kind: Kind
    hosts: Hosts
    cause: Text


class Note(Struct, frozen=True):
    """A launcher's diagnosis of a failure."""

    root_cause: Text
    line: Text
    began_at: Time
    hosts: Hosts = ()
    """The launcher's host."""
    culprits: Hosts = ()
    """The hosts at fault, if known."""


class Span(Struct, frozen=True):
    """A period in which a replica trained on a host."""

    host: Text
    began_at: Time
    ended_at: Time


class Member(Struct):
    """A replica that is training. A job without replicas has one member, whose name is empty."""

    incarnation: str
    hosts: Hosts
    since: Time
    feed: str
    origin: Origin | None = None
    """Set if a launcher has reported it before the lighthouse has seen the replica end."""


class Pause(Struct):
    """A gap between commits that contains an incident or a new quorum."""

    marked_at: Time
    """The time up to which ``seconds`` accounts for the gap."""
    category: str = "restart"
    """What the job has been doing since then."""
    seconds: dict[str, Time] = {}
    steps: UInt63 = 0
    """Commits that were reported during the pause."""
    needs_quorum: bool = False
    """Whether a replica has dropped out, and no quorum has formed since."""
    has_joins: bool = False
    keys: set[str] = set()
    """The incidents that are charged for it."""
    is_takeover: bool = False
    """Whether the job has changed its lighthouse during it."""


class Rollback(Struct, frozen=True):
    """The last rollback, from ``step``, kept to refund the incidents in ``keys``. Times are per step."""

    step: UInt63
    lost_s: Time
    productive_s: Time
    keys: set[str]


class LaunchRecord(Struct):
    """The totals and incidents of one launch, and the state with which ``accounting`` continues them."""

    version: int = VERSION
    serial: UInt63 = 0
    """Increases with every write."""
    launched_at: Time | None = None
    """When the first writer's launcher started. ``began_at`` is the time of the first event."""
    began_at: Time = 0.0
    updated_at: Time = 0.0
    outcome: Outcome | None = None

    # Progress and totals.
    first_step: UInt63 | None = None
    step: UInt63 = 0
    first_commit_at: Time | None = None
    accounted_at: Time | None = None
    """The totals cover the time from ``first_commit_at`` until this."""
    productive_s: Time = 0.0
    """The time that was not lost, weighted by the fraction of replicas that trained."""
    lost_s: dict[str, Time] = {}
    steps_lost: UInt63 = 0
    steps_regained: UInt63 = 0
    """Rolled-back steps that a returning replica still had. They are not part of ``steps_lost``."""
    failures: UInt63 = 0
    host_failures: Annotated[dict[Text, UInt63], _BOUNDED] = {}

    # The timeline that the report shows.
    incidents: Annotated[list[Incident], _FEW] = []
    divergences: Annotated[list[Incident], _FEW] = []
    """Separate from ``incidents``, because they neither interrupt training nor end with a recovery."""
    spans: Annotated[list[Span], _BOUNDED] = []
    pauses: Annotated[list[tuple[Time, Time]], _BOUNDED] = []
    """The periods in which incidents kept the whole job from training."""

    # What ``accounting`` needs for the next event, which another launcher may apply.
    feeds: Annotated[list[str], _BOUNDED] = []
    """The names of the feeds so far, oldest first."""
    position: UInt63 = 0
    """The number of events of the last feed that the record includes."""
    members: Annotated[dict[str, Member], _BOUNDED] = {}
    replicas: UInt63 = 0
    pause: Pause | None = None
    """The pause in progress. The next commit adds it to the totals and to ``pauses``."""
    rollback: Rollback | None = None
    declared_s: Time = 0.0
    """The time that the script has spent in ``pause_progress()``, as the last feed counts it."""
    step_s: Time = 0.0
    timed_steps: UInt63 = 0
    """The number of steps in ``step_s``, which is a moving average of the step time."""
    early_notes: Annotated[dict[str, Note], _BOUNDED] = {}
    """The diagnoses that arrived before their failure, by replica."""
    takeover: Pause | None = None
    """The finished pause of the last takeover, kept in case an ``outage`` turns out to have prolonged it."""
    outage: tuple[Text, Time] | None = None
    """The storage error that delayed the last feed's lighthouse, and for how long."""

    # Further content for the report, ``procguard status`` and the webhook.
    warnings: Annotated[dict[Text, Text], _BOUNDED] = {}
    """Problems other than incidents, by topic, such as failing snapshots or a resume that differs."""
    facts: Facts = Facts()
    history: Annotated[list[tuple[Time, UInt63]], _BOUNDED] = []
    """The step over time, as the corners of a line. It is level during a pause and falls at a rollback."""
    delivered: Annotated[list[str], _BOUNDED] = []
    """The keys of the notifications that the webhook has received, oldest first."""
    steps_unsaved: UInt63 = 0
    """The steps beyond ``step`` that a stopped launch could not save. They are part of ``steps_lost``."""
    previous_step: UInt63 | None = None
    """The step at which the previous launch was interrupted, or 0 if it finished."""

    # More state for ``accounting``. New fields are appended, because their positions are released.
    min_replicas: UInt63 = 0
    attempt: Text = ""
    """Without replicas, identifies the latest start of the workers."""
    server: tuple[Text, Text] | None = None
    """The token and host of the launcher that runs the last feed's lighthouse."""
    previous_server: tuple[Text, Text] | None = None
    stalled_s: Time = 0.0
    """Without replicas, the length of a stall in progress."""
    waited_until: Time = 0.0
    """When a stop signal ended a wait for nodes, or 0 if workers were running then."""

    # What the report needs to combine this launch with the others.
    start_error: Text = ""
    """Why the launch failed before it could start any workers."""
    earlier_launches_s: Time = 0.0
    """The sum of ``productive_s`` over the job's earlier launches."""
    is_rewound: bool = False
    """Whether the user has gone back to an earlier checkpoint after this launch."""

    @property
    def interrupted_step(self) -> int | None:
        """The next launch's ``previous_step``."""
        has_left_job_unchanged = not self.step and self.training_outcome in ("stopped", "failed")
        if self.start_error or (has_left_job_unchanged and self.previous_step):
            return self.previous_step
        return 0 if self.outcome == "finished" and not self.is_rewound else self.step

    @property
    def training_outcome(self) -> Outcome | None:
        """Like ``outcome``, except that a launch that only evaluates leaves its training stopped."""
        is_evaluation = (
            self.first_commit_at is None and self.previous_step and self.facts.is_training_unfinished
        )
        return "stopped" if self.outcome == "finished" and is_evaluation else self.outcome

    def has_finished_with(self, code: Code) -> bool:
        """Return whether a node with this command and launch ID has nothing left to train."""
        own = self.facts.code
        is_same = own is not None and (own.command, own.launch_id) == (code.command, code.launch_id)
        return is_same and self.outcome == "finished" and not self.is_rewound

    @property
    def all_incidents(self) -> list[Incident]:
        return list(merge(self.incidents, self.divergences, key=lambda entry: entry.at))

    @property
    def observed_s(self) -> float:
        return max(0.0, (self.accounted_at or 0.0) - (self.first_commit_at or 0.0))


def goodput(productive_s: float, observed_s: float) -> float | None:
    return min(1.0, max(0.0, productive_s / observed_s)) if observed_s > 0 else None
