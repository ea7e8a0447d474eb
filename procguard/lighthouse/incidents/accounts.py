"""Keeps each job's latest account at the lighthouse, and chooses the process that posts each alert.

A *launcher* is the ``procguard-run`` process of one node, identified by a *token*. The launchers compute the
job's *account*, a summary of its progress and failures, and its *alerts*, which are posts to a webhook. Each
launcher repeats an ``AccountReport``, which ``Core`` passes to ``Accounts.report``.

The launcher with the most complete record (the highest *standing*) is the job's *reporter*. Only its account
is kept, and only it is *granted* the right to post an alert. A *deputy* posts the job's end if the reporter
is lost together with the lighthouse.

The lighthouse also raises its own alert for a failure, but knows less about the cause. It therefore
*withholds* that alert, and posts it only if all launchers go silent.

All state here can be rebuilt from the launchers' next reports.
"""

from __future__ import annotations

import logging
from collections import OrderedDict
from collections.abc import Mapping
from dataclasses import dataclass, field
from itertools import islice
from typing import NamedTuple

from procguard.lighthouse.events import LighthouseOptions, Log, Outbox
from procguard.lighthouse.incidents.feed import WRITER_SILENT_S
from procguard.lighthouse.members import Job
from procguard.lighthouse.rendezvous.run import Run
from procguard.wire.account_messages import (
    END,
    KEYS_MAX,
    Account,
    AccountReceipt,
    AccountReport,
    Alert,
    Standing,
)

KEYS_KEPT_MAX = 4_000
COVERED_S = 2 * WRITER_SILENT_S
"""Launchers that still report this long after a failure have posted it, even if they lost their reporter."""


@dataclass
class _Launcher:
    heard_at: float = 0.0
    standing: Standing = Standing.WAITING
    is_leaving: bool = False
    ended_by: str = ""
    """The launcher that has reported the end of this one's launch. A relaunch has its own end."""
    knows_end: bool = False


class _Senders(NamedTuple):
    launcher: bool
    lighthouse: bool


@dataclass
class _JobAccount:
    account: Account | None = None
    account_at: float = 0.0
    heard_at: float = 0.0
    launchers: OrderedDict[str, _Launcher] = field(default_factory=OrderedDict)
    """The launchers by token, the longest silent first."""
    reporter: str = ""
    deputy: str = ""
    posters: dict[str, str] = field(default_factory=dict)
    """The launcher that was granted each alert."""
    delivered: dict[str, None] = field(default_factory=dict)
    """The keys of the alerts that have been posted, as an ordered set."""
    withheld: list[tuple[float, Log]] = field(default_factory=list)
    """The lighthouse's own alerts, each with the value of ``heard_at`` when it was withheld."""

    def record_report(self, token: str, report: AccountReport, now: float) -> _Launcher:
        """Record a launcher's report, and choose the reporter and the deputy."""
        launcher = self.launchers.setdefault(token, _Launcher())
        self.launchers.move_to_end(token)
        self.heard_at = now
        launcher.heard_at = now
        launcher.standing = report.standing
        launcher.is_leaving = report.is_leaving
        reporter = self.launchers.get(self.reporter)
        if reporter is None or reporter.standing < launcher.standing:
            self.reporter = token
        if launcher.standing and (self.deputy == self.reporter or self.deputy not in self.launchers):
            self.deputy = token
        # ``END``, the alert for the end of a launch, has the same key in every launch, so ``ended_by`` tracks
        # it.
        self.delivered.update(dict.fromkeys(key for key in report.delivered if key != END))
        for keys in self.posters, self.delivered:
            while len(keys) > KEYS_KEPT_MAX:
                del keys[next(iter(keys))]
        return launcher

    def poster_of(self, key: str, token: str) -> str:
        """Return the launcher that has claimed an alert of the launcher ``token``, or an empty string."""
        return self.launchers[token].ended_by if key == END else self.posters.get(key, "")

    def claim(self, key: str, token: str) -> bool:
        """Make a launcher an alert's poster. Return False if the alert is delivered or is another's."""
        poster = self.poster_of(key, token)
        if key == END:
            if poster not in ("", token):
                return False
            for launcher in self.launchers.values():
                launcher.ended_by = launcher.ended_by or token
            return True
        # An undelivered alert passes to another launcher only once its first poster is gone.
        if key in self.delivered or (poster != token and poster in self.launchers):
            return False
        self.posters[key] = token
        return True


class Accounts:
    """The accounts and alerts of all jobs."""

    def __init__(
        self, options: LighthouseOptions, jobs: dict[str, Job], runs: Mapping[str, Run], outbox: Outbox
    ) -> None:
        self._options = options
        self._jobs = jobs
        self._runs = runs
        self._outbox = outbox
        self._accounts: dict[str, _JobAccount] = {}

    def report(self, job_id: str, token: str, report: AccountReport, now: float) -> AccountReceipt:
        """Handle a launcher's report, and return its role and the alerts that it is to post."""
        job = self._accounts.setdefault(job_id, _JobAccount())
        launcher = job.record_report(token, report, now)
        granted = []
        if token == job.reporter:
            # A launcher that is only waiting (standing 0) has seen no training, and must not replace an
            # account.
            if report.account and not launcher.ended_by and (launcher.standing or job.account is None):
                job.account = report.account
                job.account_at = now
            granted = [alert.key for alert in report.alerts if self._grant(job, token, alert, report)]
        launcher.knows_end = bool(launcher.ended_by)  # from this receipt
        delivered = [*islice(reversed(job.delivered), KEYS_MAX - 1)][::-1]
        receipt = AccountReceipt(
            report.serial,
            is_reporter=token == job.reporter,
            is_deputy=token == job.deputy and token != job.reporter,
            granted=tuple(granted),
            delivered=(*delivered, END) if launcher.ended_by else tuple(delivered),
            are_all_leaving=launcher.is_leaving
            and all(launcher.is_leaving for launcher in job.launchers.values()),
            account=job.account.aged(now - job.account_at) if job.account and report.wants_account else None,
            has_webhook=bool(self._options.webhook),
            http_port=self._options.http_port,
            has_uninformed=launcher.knows_end
            and any(other.ended_by and not other.knows_end for other in job.launchers.values()),
        )
        if report.is_last:
            del job.launchers[token]
        return receipt

    def view(self, job: Job, now: float) -> Account | None:
        """Return the job's account, unless the job has since been started without a reporting launcher."""
        known = self._accounts.get(job.job_id)
        if known is None or known.account is None:
            return None
        if not known.launchers and any(
            m.live and m.state_since > known.heard_at for m in job.members.values()
        ):
            known.account = None
            return None
        return known.account.aged(now - known.account_at)

    def withhold(self, alert: Log) -> bool:
        """Keep back the lighthouse's own alert for a failure while launchers can report it with its cause."""
        job = self._accounts.get(alert.job_id)
        if job is None or not job.launchers or not alert.event or alert.event["event"] != "replica_failed":
            return False
        if (run := self._runs.get(alert.job_id)) is not None:
            training = [node.name for node in run.round.nodes] if run.round else []
            if alert.replica_id not in training:  # the loss of a spare is not an incident of the job
                return False
        job.withheld.append(
            (job.heard_at, Log(logging.DEBUG, alert.text, alert.job_id, alert.replica_id, alert.event))
        )
        return True

    def expire(self, now: float) -> None:
        """Forget silent launchers, and post the withheld alerts if none is left. Call this periodically."""
        for job_id, job in list(self._accounts.items()):
            while job.launchers and now - next(iter(job.launchers.values())).heard_at > WRITER_SILENT_S:
                job.launchers.popitem(last=False)
            # Drop the alerts that the launchers have had time to post.
            job.withheld = [(at, alert) for at, alert in job.withheld if job.heard_at - at < COVERED_S]
            if not job.launchers:
                self._outbox.effects += [alert for _, alert in job.withheld]
                job.withheld = []
                if job_id not in self._jobs:
                    del self._accounts[job_id]

    def _grant(self, job: _JobAccount, token: str, alert: Alert, report: AccountReport) -> bool:
        """Post a new alert to the lighthouse's webhook, and return whether the launcher posts it as well."""
        is_new = not job.poster_of(alert.key, token)
        if not job.claim(alert.key, token):
            return False
        if alert.key == END:
            job.withheld = []
        elif is_new and alert.event == "replica_failed" and job.withheld:
            # The launcher's alert replaces the lighthouse's own alert for the failure.
            _, withheld_alert = job.withheld.pop(0)
            alert = alert._replace(replica_id=alert.replica_id or withheld_alert.replica_id)
        senders = self._senders(alert, report)
        if is_new and senders.lighthouse:
            # A ``Log`` with an ``event`` is posted to the lighthouse's webhook.
            self._outbox.effects.append(Log(logging.DEBUG, alert.text, alert.job_id, event=alert._asdict()))
        if not senders.launcher and alert.key != END:
            job.delivered[alert.key] = None
        return senders.launcher

    def _senders(self, alert: Alert, report: AccountReport) -> _Senders:
        """Choose which sides post a launcher's alert, so that each webhook gets the event once."""
        has_same_webhook = bool(report.webhook) and report.webhook == self._options.webhook
        if self._has_own_alert(alert, report):
            return _Senders(launcher=not has_same_webhook, lighthouse=False)
        if not has_same_webhook:
            return _Senders(launcher=True, lighthouse=True)
        # A lighthouse that a launcher has started exits with its job, and its log is not shown.
        is_embedded = bool(self._options.owner)
        return _Senders(launcher=is_embedded, lighthouse=not is_embedded)

    def _has_own_alert(self, alert: Alert, report: AccountReport) -> bool:
        """Return whether the lighthouse raises an alert of its own for the same event."""
        if report.account and report.account.has_replicas:
            return alert.event == "job_stalled"  # as health_changed
        # With ``--rdzv-id llama``, the launchers report on the job "rdzv/llama". If their script also joins
        # the job "llama" as a replica, the lighthouse already raises alerts for that job.
        _, is_rendezvous, run_id = alert.job_id.partition("/")
        return bool(is_rendezvous) and run_id in self._jobs and alert.key != END
