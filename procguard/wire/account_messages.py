"""A job's *account*: the part of its launchers' record that dashboards, metrics and webhooks show.

Fields that end in ``at`` are Unix times on the clock of the launcher that has sent the account.

A *launcher* is the ``procguard-run`` process of one node. Each repeats an ``AccountReport`` to the lighthouse
(the coordination server), which answers with an ``AccountReceipt``. The lighthouse makes one launcher the
*reporter*, so that the job has one account and each alert is posted once.

``report.live.publisher`` and ``lighthouse.incidents.accounts`` are the two sides.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Annotated, NamedTuple

from msgspec import Meta

from procguard.wire.messages import Fraction, Name, Seconds, Text, UInt63, optional_fields

ALERTS_MAX = 32
KEYS_MAX = 128
END = "end"
"""The key of the alert for the end of a launch."""
UNREPORTED_S = 15.0
"""An unfinished job is lost once its account is this old."""
Keys = Annotated[tuple[Text, ...], Meta(max_length=KEYS_MAX)]


class AccountState(IntEnum):
    STARTING = 0
    TRAINING = 1
    RESTARTING = 2
    STALLED = 3
    LOST = 4
    FINISHED = 5
    STOPPED = 6
    FAILED = 7


@optional_fields()
class AccountIncident(NamedTuple):
    """One failure, departure or other interruption of the job.

    The fields are those of ``report.record.Incident``. ``text`` names the subject and the cause.
    """

    key: Text
    kind: Text
    at: Seconds
    step: UInt63
    replica: Text
    hosts: tuple[Text, ...]
    text: Text
    back_s: Seconds | None = None
    steps_lost: UInt63 = 0
    lost_s: Seconds = 0.0


@optional_fields()
class Account(NamedTuple):
    """A summary of a job's state, progress and losses at the time ``at``."""

    job_id: Name
    at: Seconds
    has_replicas: bool = False
    state: AccountState = AccountState.STARTING
    reason: Text = ""
    script: Text = ""
    step: UInt63 = 0
    step_s: Seconds | None = None
    committed_at: Seconds | None = None
    failures: UInt63 = 0
    host_failures: tuple[tuple[Text, UInt63], ...] = ()
    departures: UInt63 = 0
    steps_lost: UInt63 = 0
    lost_s: Seconds = 0.0
    observed_s: Seconds = 0.0
    goodput: Fraction | None = None
    nodes: tuple[Text, ...] = ()
    spares: tuple[Text, ...] = ()
    snapshot_at: Seconds | None = None
    checkpoint_at: Seconds | None = None
    checkpoint_step: UInt63 | None = None
    is_checkpoint_failing: bool = False
    steps_at_risk: UInt63 | None = None
    """The steps that are not on disk, or None if ProcGuard does not save the job's state."""
    incidents: tuple[AccountIncident, ...] = ()
    """The most recent incidents, oldest first."""
    history: tuple[tuple[Seconds, UInt63], ...] = ()
    """The step over time."""
    warnings: tuple[Text, ...] = ()

    @property
    def has_ended(self) -> bool:
        return self.state >= AccountState.FINISHED

    def aged(self, age_s: float) -> Account:
        """Return the account as it appears after ``age_s`` without an update."""
        later = self._replace(at=self.at + max(0.0, age_s))
        if self.has_ended or age_s < UNREPORTED_S:
            return later
        return later._replace(state=AccountState.LOST, reason="no launcher of the job is reporting")


@optional_fields()
class Alert(NamedTuple):
    """One post to a webhook. ``key`` is the same on all nodes."""

    key: Text
    event: Name
    text: Text
    job_id: Name
    step: UInt63
    failures: UInt63
    replica_id: Text = ""
    hosts: tuple[Text, ...] = ()


class Standing(IntEnum):
    """How much of the account a launcher has. The one with the most is the job's *reporter*."""

    WAITING = 0
    """The launcher has recorded nothing of the job yet."""
    MEMBER = 1
    """The launcher has recorded events of the job."""
    WRITER = 2
    """The launcher stores the job's report."""


@optional_fields()
class AccountReport(NamedTuple):
    """A launcher's periodic report. Only the reporter's ``account`` and ``alerts`` take effect."""

    serial: UInt63
    standing: Standing
    account: Account | None = None
    alerts: Annotated[tuple[Alert, ...], Meta(max_length=ALERTS_MAX)] = ()
    delivered: Keys = ()
    """The latest alerts that any launcher has posted, which a new lighthouse does not know."""
    webhook: Text = ""
    """A digest of the launcher's webhook URL."""
    wants_account: bool = False
    is_leaving: bool = False
    is_last: bool = False
    """Whether this is the launcher's final report, after which the lighthouse forgets it."""


@optional_fields("has_uninformed")
class AccountReceipt(NamedTuple):
    """The lighthouse's answer to the ``AccountReport`` with the same ``serial``."""

    serial: UInt63
    is_reporter: bool = False
    is_deputy: bool = False
    """Whether this launcher posts the job's end if the reporter is lost together with the lighthouse."""
    granted: Keys = ()
    """The alerts that this launcher is to post."""
    delivered: Keys = ()
    are_all_leaving: bool = False
    account: Account | None = None
    has_webhook: bool = False
    http_port: UInt63 = 0
    """The port of the lighthouse's own dashboard, or 0."""
    has_uninformed: bool = False
    """Whether the end was posted, but another launcher has yet to learn that from this lighthouse."""
