"""Publishes a launch's account from a thread, so that no endpoint can delay the launcher.

If the job has a lighthouse, that picks one launcher as the *reporter* and grants each alert once. Otherwise
the launcher that writes the record posts the alerts.

The *account* is a summary of the job's record, and an *alert* is a post to the webhook. Every ``INTERVAL_S``,
the thread reports to the lighthouse, posts the alerts that its *receipt* grants, and updates the dashboard.
If the lighthouse is unreachable, the reporter or its *deputy* posts a stall or the job's end without a grant.

A *separate* lighthouse is one that no launcher has started, and may have its own dashboard and webhook. An
*inherited* setting comes from a lighthouse's environment variable, and so may be meant for that lighthouse.

A receipt is the lighthouse's answer to a report (see ``lighthouse.incidents.accounts``). It also tells one
other launcher that it is the deputy.
"""

from __future__ import annotations

import logging
import socket
import threading
import time
from functools import partial
from queue import SimpleQueue
from typing import TYPE_CHECKING
from uuid import uuid4

from procguard.admin.query import RECONNECT_AFTER_S, Observer
from procguard.errors import ConfigError
from procguard.lighthouse.incidents.feed import WRITER_SILENT_S
from procguard.report.console.launch import LaunchConsole
from procguard.report.live.account import account_of
from procguard.report.live.alerts import Alerts, lacks_steps, risk_alerts, unreachable_alert
from procguard.report.live.settings import Monitoring
from procguard.report.record import LaunchRecord, Outcome
from procguard.report.recorder import Recorder
from procguard.system.network.webhook import Webhook, url_digest
from procguard.system.threads import start_thread
from procguard.wire.account_messages import (
    ALERTS_MAX,
    END,
    KEYS_MAX,
    Account,
    AccountReceipt,
    AccountReport,
    AccountState,
    Alert,
    Standing,
)
from procguard.wire.codec import try_decode
from procguard.wire.feed_messages import FeedAnswer, FeedRequest

if TYPE_CHECKING:
    from procguard.report.live.dashboard import Dashboard

_log = logging.getLogger(__name__)

INTERVAL_S = 0.5
LAST_INTERVAL_S = 0.1
ANSWER_S = 1.0
OTHERS_LEAVE_S = 1.5
"""How long a stopped reporter waits to learn whether the other nodes were stopped as well."""
END_WAIT_S = WRITER_SILENT_S + 2.0
"""How long the other nodes wait for the reporter to post the end, in case it was lost just before."""
REPORTER_CUT_OFF_S = 25.0
DEPUTY_CUT_OFF_S = 35.0
"""After this long without a lighthouse, which exceeds a takeover, a stall is posted without a grant."""
FLUSH_S = 7.0
PORT_WAIT_S = 2.0


class Publisher:
    """Follows ``console.recorder`` and ``console.lighthouse``, which the launcher sets as it joins its job.

    Raises:
        ConfigError: The only launcher of a job cannot serve ``--http-port``.
    """

    def __init__(self, settings: Monitoring, console: LaunchConsole) -> None:
        self._settings = settings
        self._console = console
        self._recorder: Recorder | None = None
        self._outcome: Outcome | None = None
        self._token = uuid4().hex
        self._serial = 0
        self._observer: Observer | None = None
        self._contact = console.lighthouse
        self._receipt: AccountReceipt | None = None
        """The lighthouse's latest receipt."""
        self._answered_at = time.monotonic()
        self._is_lighthouse_old = False
        """Whether the lighthouse is of an earlier release, which sends no receipts."""
        self._has_warned = False
        self._alerts = Alerts()
        self._posted: dict[str, None] = {}
        """The keys of the alerts that this node has queued, in order. ``END`` is that of the job's end."""
        self._delivered: dict[str, None] = {}
        """The keys of the alerts whose posting has ended, on any node."""
        self._deliveries: SimpleQueue[tuple[str, bool]] = SimpleQueue()
        self._during_outage: set[str] = set()
        """The alerts posted while the job was down, perhaps because this node had lost its network."""
        self._postponed: set[str] = set()
        """Those of them that did not arrive. They are posted again once the job trains or ends."""
        self._dashboard: Dashboard | None = None
        if settings.http_port:
            from procguard.report.live import dashboard  # loads the lighthouse's configuration libraries

            self._dashboard = dashboard.Dashboard(settings)
            if settings.is_alone and not settings.is_port_inherited:
                self._dashboard.start(PORT_WAIT_S)
        self._webhook = Webhook(settings.webhook_url) if settings.webhook_url else None
        self._finished = threading.Event()
        self._thread = start_thread("procguard-publisher", self._run)
        console.on_report_finished = self.finish

    def finish(self, recorder: Recorder | None, outcome: Outcome) -> None:
        """Queue the last alerts, without waiting for the webhook. Call this while the lighthouse runs."""
        if not self._finished.is_set():
            self._recorder = recorder or self._recorder
            self._outcome = outcome
            self._finished.set()
            self._thread.join(END_WAIT_S + 4 * ANSWER_S)

    def close(self) -> None:
        """Close the webhook and the dashboard.

        Call this last. Only the end of the job, which leaves nothing to delay, waits for the webhook.
        """
        if self._webhook is not None:
            if END in self._posted:
                self._webhook.flush(FLUSH_S)
            self._webhook.close()
        if self._dashboard is not None:
            self._dashboard.close()

    def _run(self) -> None:
        try:
            while not self._finished.wait(INTERVAL_S):
                self._recorder = self._console.recorder or self._recorder
                if self._has_audience():
                    self._publish(None)
                    self._serve()
                # The launcher sets its lighthouse before its recorder, so no audience can appear later.
                elif self._recorder is not None:
                    return
            if self._has_audience():
                self._conclude()
        except Exception:  # noqa: BLE001 - training continues without monitoring
            _log.exception("Internal error; please report this bug")
        finally:
            if self._observer is not None:
                self._observer.close()

    def _has_audience(self) -> bool:
        """Switch to the console's current lighthouse, and return whether anything receives the account."""
        contact = self._console.lighthouse
        # If the workers are one replica of a larger job, the lighthouse reports that job itself.
        if self._contact is not contact and not self._settings.is_one_replica:
            if self._observer is not None:
                self._observer.close()
            self._contact = contact
            self._observer = None
        return bool(self._dashboard or self._webhook or (self._contact and self._contact.is_separate))

    @property
    def _needs_grants(self) -> bool:
        return self._contact is not None and not self._is_lighthouse_old

    @property
    def _is_writer(self) -> bool:
        return self._settings.is_alone or (self._recorder is not None and self._recorder.is_writer)

    @property
    def _is_cut_off(self) -> bool:
        """Whether this node speaks for the nodes that cannot reach the lighthouse."""
        receipt = self._receipt
        silent_s = time.monotonic() - self._answered_at
        if receipt is None or not (receipt.is_reporter or receipt.is_deputy):
            return False
        return silent_s > (REPORTER_CUT_OFF_S if receipt.is_reporter else DEPUTY_CUT_OFF_S)

    def _publish(
        self, outcome: Outcome | None, *, posts_without_grant: bool = False
    ) -> AccountReceipt | None:
        """Publish the account once. Return the lighthouse's receipt, if it has sent one.

        ``outcome`` is None while the job continues.
        """
        record = self._record(outcome)
        account = account_of(
            record,
            self._job_id(),
            self._console.idle_s,
            has_replicas=self._settings.has_replicas,
            expects_steps=self._settings.expects_steps,
        )
        is_down = account.state in (AccountState.STALLED, AccountState.RESTARTING)
        # Once the outage is over, forget the posts that failed during it, so that they are due again.
        while self._postponed and (account.has_ended or not (is_down or self._is_cut_off)):
            self._posted.pop(self._postponed.pop(), None)
        is_leaving = self._console.is_stopped or self._finished.is_set()
        # Every launcher derives the alerts from its own account. Their keys identify them across nodes.
        due = risk_alerts(account, record.warnings) + self._alerts.due(
            account,
            time.monotonic(),
            record.attempt,
            is_leaving=is_leaving,
            has_workers=bool(record.members) or self._console.is_pausing,
        )
        alerts = [
            alert for alert in due if alert.key not in self._delivered and alert.key not in self._posted
        ]
        receipt = None
        if self._needs_grants and not posts_without_grant:
            standing = self._standing(record)
            receipt = self._report(standing, account, alerts, is_leaving)
        if receipt is not None:
            self._post([alert for alert in alerts if alert.key in receipt.granted], is_down=is_down)
            self._delivered |= dict.fromkeys(receipt.delivered)
            account = receipt.account or account
        elif posts_without_grant or (self._is_writer and not self._needs_grants):
            self._post(alerts, is_down=is_down)
        elif (
            self._is_cut_off
            and (is_down or lacks_steps(account))
            and not (is_leaving or account.has_replicas)
        ):
            # No grant can arrive, and training seems to have stopped. A node that is cut off never shows a
            # stall, so ``lacks_steps`` judges by the age of the last commit.
            alert = unreachable_alert(account, record.attempt, socket.gethostname())
            if alert.key not in self._delivered and alert.key not in self._posted:
                self._post([alert], is_down=True)
        if self._dashboard is not None and (self._recorder or not self._settings.has_replicas):
            self._dashboard.show(account, self._contact)
        return receipt

    def _standing(self, record: LaunchRecord) -> Standing:
        """Return how much of the account this launcher has, by which the lighthouse picks the reporter."""
        if self._is_writer:
            return Standing.WRITER
        return Standing.MEMBER if record.feeds else Standing.WAITING

    def _record(self, outcome: Outcome | None) -> LaunchRecord:
        """Note the outcomes of the finished posts, and return a copy of the launch's record."""
        recorder = self._recorder
        while not self._deliveries.empty():
            key, was_accepted = self._deliveries.get()
            may_repeat = key in self._during_outage
            self._during_outage.discard(key)
            if may_repeat and not was_accepted:
                self._postponed.add(key)
                continue
            self._delivered[key] = None
            if recorder is not None and self._console.recorder is recorder:  # it has not finished
                recorder.mark_delivered(key)
        record = recorder.current() if recorder else LaunchRecord(updated_at=time.time())
        self._delivered |= dict.fromkeys(record.delivered)
        record.outcome = outcome
        record.start_error = self._console.start_error
        return record

    def _job_id(self) -> str:
        contact = self._contact
        if contact is not None and (contact.is_separate or self._settings.has_replicas):
            return contact.job_id
        return self._settings.name

    def _post(self, alerts: list[Alert], *, is_down: bool) -> None:
        # An older lighthouse cannot tell whether it has the same webhook.
        is_theirs = self._is_lighthouse_old and self._settings.is_webhook_inherited
        for alert in alerts:
            self._posted[alert.key] = None
            if is_down:
                self._during_outage.add(alert.key)
            on_done = partial(self._on_posted, alert.key)
            if self._webhook is None or is_theirs:
                on_done(True)
            else:
                self._webhook.send({**alert._asdict(), "time": time.time()}, on_done)

    def _on_posted(self, key: str, was_accepted: bool) -> None:
        self._deliveries.put((key, was_accepted))

    def _conclude(self) -> None:
        """Have the end posted once. A node that was stopped ends the job only if all others leave too."""
        began_at = time.monotonic()
        has_ended = not self._console.has_left or self._outcome == "finished"
        was_silent = began_at - self._answered_at > WRITER_SILENT_S
        # Keep reporting until some node has posted the end, because this one may yet become the reporter. The
        # loop also ends if there is no lighthouse, or if it does not answer.
        while receipt := self._publish(self._outcome if has_ended else None):
            has_webhook = self._webhook or receipt.has_webhook
            waited_s = time.monotonic() - began_at
            has_ended |= receipt.are_all_leaving
            if has_ended:
                limit_s = END_WAIT_S if has_webhook else ANSWER_S
            else:
                limit_s = OTHERS_LEAVE_S if has_webhook and receipt.is_reporter else 0.0
            if END in self._delivered or waited_s >= limit_s:
                # Sign off. Posts that are only queued count as delivered, so that no other node repeats them.
                keys = tuple(self._posted)[-KEYS_MAX:]
                self._ask(AccountReport(0, Standing.WAITING, delivered=keys, is_leaving=True, is_last=True))
                return
            time.sleep(LAST_INTERVAL_S)
        if self._posts_end_unasked(was_silent):
            self._publish(self._outcome, posts_without_grant=True)

    def _posts_end_unasked(self, was_silent: bool) -> bool:
        """Return whether this launcher posts the end although no lighthouse has granted that."""
        receipt = self._receipt
        contact = self._contact
        if receipt is None or contact is None:
            return self._is_writer
        # If a launcher's lighthouse was already silent before the end, the reporter may be lost with it.
        has_lost_host = was_silent and not contact.is_separate and not self._console.has_left
        return receipt.is_reporter or (receipt.is_deputy and has_lost_host)

    def _report(
        self, standing: Standing, account: Account, alerts: list[Alert], is_leaving: bool
    ) -> AccountReceipt | None:
        # The lighthouse uses only the reporter's account and alerts, so send them only if this may be it.
        may_report = standing is Standing.WRITER or self._receipt is None or self._receipt.is_reporter
        if standing is Standing.WAITING and account.state is AccountState.FINISHED:
            alerts = []
            self._delivered[END] = None  # the nodes that trained know the figures
        report = AccountReport(
            0,  # ``_ask`` sets the serial number
            standing,
            account if may_report else None,
            tuple(alerts[:ALERTS_MAX]) if may_report else (),
            tuple(self._delivered)[-KEYS_MAX:],
            url_digest(self._settings.webhook_url),
            wants_account=standing is not Standing.WRITER and self._dashboard is not None,
            is_leaving=is_leaving,
        )
        return self._ask(report)

    def _ask(self, report: AccountReport) -> AccountReceipt | None:
        """Send ``report`` under the next serial number, and return its receipt if one arrives in time."""
        assert self._contact is not None
        self._serial += 1

        def read(frame: bytes) -> FeedAnswer | None:
            answer = try_decode(frame)
            if isinstance(answer, FeedAnswer) and (
                not answer.receipt or answer.receipt.serial == self._serial
            ):
                return answer
            return None

        self._observer = self._observer or Observer(self._contact.connect(), RECONNECT_AFTER_S)
        report = report._replace(serial=self._serial)
        # The report travels in the request with which launchers poll for events, but asks for none.
        request = FeedRequest(
            self._contact.job_id,
            self._token,
            feed="",
            position=0,
            uptime_s=0.0,
            can_write=False,
            is_writer=False,
            notes=(),
            account=report,
        )
        if (answer := self._observer.request(request, read, ANSWER_S)) is None:
            return None
        self._receipt = answer.receipt
        self._is_lighthouse_old = answer.receipt is None
        self._answered_at = time.monotonic()
        return answer.receipt

    def _serve(self) -> None:
        """Start the dashboard. Another launcher of the job on this host may have the port until it exits."""
        dashboard = self._dashboard
        settings = self._settings
        contact = self._contact
        if dashboard is None or dashboard.is_serving or (settings.is_port_inherited and not self._recorder):
            return
        # An inherited port may be meant for the separate lighthouse, so wait for a receipt to show its port.
        if settings.is_port_inherited and contact is not None and contact.is_separate:
            if self._is_lighthouse_old or (self._receipt and self._receipt.http_port == settings.http_port):
                self._dashboard = None  # the port is the lighthouse's, also while that restarts
            if self._dashboard is None or self._receipt is None:
                return
        try:
            dashboard.start()
        except ConfigError as error:
            if not self._has_warned:
                self._has_warned = True
                _log.warning("This node serves no dashboard: %s", error)
            if settings.is_alone:
                self._dashboard = None
