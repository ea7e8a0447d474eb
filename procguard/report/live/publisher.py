"""Keeps a launcher's dashboard current, and coordinates which node posts each alert to the webhook.

Twice per second, a thread in every launcher condenses the launch's record of incidents into an *account*,
which the dashboard shows. If a rank crashes, all nodes derive the same *alert* from their accounts, under the
same key. Which of them posts it depends on the job's lighthouse:

    Reachable      Every launcher sends it a report. It picks one as the *reporter*, and *grants* each alert
                   to it in its answer, the *receipt* (see ``lighthouse.incidents.accounts``).
    Unreachable    Alerts wait. The reporter, or the *deputy* that the lighthouse has also picked, posts only
                   a stall or the job's end.
    None, or old   The *writer* posts, which is the one node that stores the record.

At the end, the console calls ``finish``, and the thread has the alert ``END`` posted.
"""

from __future__ import annotations

import socket
import threading
import time

from procguard.containment.parts import ALERTS
from procguard.lighthouse.incidents.feed import WRITER_SILENT_S
from procguard.report.console.launch import LaunchConsole
from procguard.report.live.account import account_of
from procguard.report.live.alerts import Alerts, lacks_steps, risk_alerts, unreachable_alert
from procguard.report.live.dashboard_starter import DashboardStarter
from procguard.report.live.lighthouse_link import ANSWER_S, LighthouseLink
from procguard.report.live.outbox import AlertOutbox
from procguard.report.live.settings import Monitoring
from procguard.report.record import LaunchRecord, Outcome
from procguard.report.recorder import Recorder
from procguard.system.network.webhook import url_digest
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

INTERVAL_S = 0.5
LAST_INTERVAL_S = 0.1
OTHERS_LEAVE_S = 1.5
"""How long a stopped reporter waits to learn whether the other nodes were stopped as well."""
OTHERS_LEARN_S = 1.5
"""How long a launcher waits for the other nodes to learn that the end was posted."""
END_WAIT_S = WRITER_SILENT_S + 2.0
"""How long the other nodes wait for the reporter to post the end, in case it was lost just before."""


@ALERTS.methods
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
        self._lighthouse = LighthouseLink(console.lighthouse)
        self._alerts = Alerts()
        self._starter = DashboardStarter(settings)
        self._outbox = AlertOutbox(settings.webhook_url)
        self._finished = threading.Event()
        self._thread = start_thread("procguard-publisher", self._run)
        console.on_report_finished = self.finish

    # --- while the job runs

    @ALERTS.function(even_if_off=True)
    def _run(self) -> None:
        try:
            ALERTS.keep_running(self._keep_publishing, self._finished)
        finally:
            self._lighthouse.close()

    def _keep_publishing(self) -> None:
        while not self._finished.wait(INTERVAL_S):
            self._recorder = self._console.recorder or self._recorder
            self._update_lighthouse()
            if self._has_audience:
                self._publish(outcome=None)
                self._starter.try_start(self._lighthouse, has_joined_job=self._recorder is not None)
            # The launcher sets its lighthouse before its recorder, so no audience can appear later.
            elif self._recorder is not None:
                return
        self._update_lighthouse()
        has_missed_job = self._console.is_late and not self._console.is_open
        if self._has_audience and not has_missed_job:
            self._publish_end()

    def _update_lighthouse(self) -> None:
        # If the workers are one replica of a larger job, the lighthouse reports that job itself.
        if not self._settings.is_one_replica:
            self._lighthouse.switch_to(self._console.lighthouse)

    @property
    def _has_audience(self) -> bool:
        # A lighthouse that the user has started separately may have its own dashboard and webhook.
        return self._starter.dashboard is not None or self._outbox.has_webhook or self._lighthouse.is_separate

    @property
    def _is_writer(self) -> bool:
        return self._settings.is_alone or (self._recorder is not None and self._recorder.is_writer)

    def _publish(
        self, outcome: Outcome | None, *, posts_without_grant: bool = False
    ) -> AccountReceipt | None:
        """Post this node's share of the new alerts, and update the dashboard. Return the receipt, if any.

        ``outcome`` is None while the job continues.
        """
        lighthouse = self._lighthouse
        recorder = self._recorder
        self._record_finished_posts(recorder)
        record = self._copy_record(recorder, outcome)
        self._outbox.mark_done(record.delivered)
        account = account_of(
            record,
            self._job_id(),
            self._console.idle_s,
            has_replicas=self._settings.has_replicas,
            expects_steps=self._settings.expects_steps,
        )
        is_down = account.state in (AccountState.STALLED, AccountState.RESTARTING)
        # A post may have failed for the same reason as the job, so repeat it once the outage has passed.
        if account.has_ended or not (is_down or lighthouse.is_cut_off):
            self._outbox.renew_postponed()
        is_leaving = self._console.is_stopped or self._finished.is_set()
        alerts = self._new_alerts(record, account, is_leaving=is_leaving)

        receipt = None
        if lighthouse.grants_alerts and not posts_without_grant:
            receipt = self._report(self._standing(record), account, alerts, is_leaving=is_leaving)
        if receipt is not None:
            self._post([alert for alert in alerts if alert.key in receipt.granted], is_down=is_down)
            self._outbox.mark_done(receipt.delivered)
            account = receipt.account or account  # the reporter's, so that all dashboards agree
        elif posts_without_grant or (self._is_writer and not lighthouse.grants_alerts):
            self._post(alerts, is_down=is_down)
        # ``is_cut_off`` holds only on the reporter and the deputy, once they have long had no answer.
        elif lighthouse.is_cut_off and not is_leaving:
            self._post_if_stalled(account, record.attempt, is_down=is_down)

        dashboard = self._starter.dashboard
        if dashboard is not None and (self._recorder or not self._settings.has_replicas):
            dashboard.show(account, lighthouse.contact)
        return receipt

    def _record_finished_posts(self, recorder: Recorder | None) -> None:
        """Have the keys of the finished posts stored, so that a node that replaces this one skips them."""
        for key in self._outbox.collect_results():
            if recorder is not None and self._console.recorder is recorder:  # it has not finished
                recorder.mark_delivered(key)

    def _copy_record(self, recorder: Recorder | None, outcome: Outcome | None) -> LaunchRecord:
        record = recorder.current() if recorder else LaunchRecord(updated_at=time.time())
        record.outcome = outcome
        record.start_error = self._console.start_error
        return record

    def _job_id(self) -> str:
        contact = self._lighthouse.contact
        if contact is not None and (contact.is_separate or self._settings.has_replicas):
            return contact.job_id
        return self._settings.name

    def _new_alerts(self, record: LaunchRecord, account: Account, *, is_leaving: bool) -> list[Alert]:
        due = risk_alerts(account, record.warnings) + self._alerts.due(
            account,
            time.monotonic(),
            record.attempt,
            is_leaving=is_leaving,
            has_workers=bool(record.members) or self._console.is_pausing,
        )
        return self._outbox.only_new(due)

    def _standing(self, record: LaunchRecord) -> Standing:
        """Return how much this launcher knows of the job. The one that knows most becomes the reporter."""
        if self._is_writer:
            return Standing.WRITER
        has_events = bool(record.feeds)
        return Standing.MEMBER if has_events else Standing.WAITING

    def _report(
        self, standing: Standing, account: Account, alerts: list[Alert], *, is_leaving: bool
    ) -> AccountReceipt | None:
        last_receipt = self._lighthouse.receipt
        # The lighthouse ignores the account and the alerts of all other launchers.
        may_be_reporter = standing is Standing.WRITER or last_receipt is None or last_receipt.is_reporter
        if standing is Standing.WAITING and account.state is AccountState.FINISHED:
            # A spare leaves the end to the nodes that trained, which know the figures.
            alerts = []
            self._outbox.mark_done([END])
        report = AccountReport(
            0,  # the link sets the serial number
            standing,
            account if may_be_reporter else None,
            tuple(alerts[:ALERTS_MAX]) if may_be_reporter else (),
            delivered=tuple(self._outbox.done)[-KEYS_MAX:],
            webhook=url_digest(self._settings.webhook_url),
            wants_account=standing is not Standing.WRITER and self._starter.dashboard is not None,
            is_leaving=is_leaving,
        )
        return self._lighthouse.request(report)

    def _post_if_stalled(self, account: Account, attempt: str, *, is_down: bool) -> None:
        """Post that training has stopped, while the lighthouse is unreachable."""
        if account.has_replicas:  # only the lighthouse reports their steps, so they may well be training
            return
        # ``is_down`` can miss the stall, because a node that cannot query its peers assumes that they make
        # progress. ``lacks_steps`` judges by the age of the last commit.
        if is_down or lacks_steps(account):
            alert = unreachable_alert(account, attempt, socket.gethostname())
            self._post(self._outbox.only_new([alert]), is_down=True)

    def _post(self, alerts: list[Alert], *, is_down: bool) -> None:
        # If the URL comes from the lighthouse's environment variable, the lighthouse may post there itself.
        # An old one cannot state whether it does.
        is_muted = self._lighthouse.is_old and self._settings.is_webhook_inherited
        self._outbox.post(alerts, is_job_down=is_down, is_muted=is_muted)

    # --- when this launcher exits

    @ALERTS.function(even_if_off=True)
    def finish(self, recorder: Recorder | None, outcome: Outcome) -> None:
        """Queue the last alerts, without waiting for the webhook. Call this while the lighthouse runs."""
        if not self._finished.is_set():
            self._recorder = recorder or self._recorder
            self._outcome = outcome
            self._finished.set()
            self._thread.join(END_WAIT_S + OTHERS_LEARN_S + 4 * ANSWER_S)

    def _publish_end(self) -> None:
        """Have the job's end posted once, unless the job continues without this node.

        A node that gets SIGTERM ``has_left``, and cannot tell whether the scheduler has preempted it alone or
        the whole job. It reports no outcome until a receipt shows that all nodes are leaving.
        """
        began_at = time.monotonic()
        has_job_ended = not self._console.has_left or self._outcome == "finished"
        was_lighthouse_silent = began_at - self._lighthouse.answered_at > WRITER_SILENT_S
        # Keep reporting until some node has posted the end, because this one may yet become the reporter.
        while receipt := self._publish(self._outcome if has_job_ended else None):
            waited_s = time.monotonic() - began_at
            has_job_ended |= receipt.are_all_leaving
            limit_s = self._exit_delay_s(receipt, has_job_ended=has_job_ended)
            if END in self._outbox.done or waited_s >= limit_s:
                self._await_uninformed(receipt)
                self._sign_off()
                return
            time.sleep(LAST_INTERVAL_S)
        # There is no lighthouse, or it has not answered.
        if self._should_post_end_without_grant(was_lighthouse_silent):
            self._publish(self._outcome, posts_without_grant=True)

    def _exit_delay_s(self, receipt: AccountReceipt, *, has_job_ended: bool) -> float:
        """Return for how long the job's end may delay this launcher's exit."""
        if not (self._outbox.has_webhook or receipt.has_webhook):  # only dashboards show the end
            return ANSWER_S if has_job_ended else 0.0
        if has_job_ended:
            return END_WAIT_S
        return OTHERS_LEAVE_S if receipt.is_reporter else 0.0

    def _await_uninformed(self, receipt: AccountReceipt | None) -> None:
        """Keep the lighthouse running, or a slower node would start another and post the end again."""
        if self._lighthouse.is_separate or not self._outbox.has_webhook:
            return
        deadline = time.monotonic() + OTHERS_LEARN_S
        while receipt and receipt.has_uninformed and time.monotonic() < deadline:
            time.sleep(LAST_INTERVAL_S)
            receipt = self._publish(self._outcome)

    def _sign_off(self) -> None:
        # Posts that are only queued count as delivered, so that no other node repeats them.
        keys = tuple(self._outbox.queued)[-KEYS_MAX:]
        report = AccountReport(0, Standing.WAITING, delivered=keys, is_leaving=True, is_last=True)
        self._lighthouse.request(report)

    def _should_post_end_without_grant(self, was_lighthouse_silent: bool) -> bool:
        lighthouse = self._lighthouse
        receipt = lighthouse.receipt
        if self._console.has_handed_over:
            return False
        if receipt is None or lighthouse.contact is None:
            return self._is_writer
        # A lighthouse that a launcher runs exits with the job. If it was silent even before, its node may be
        # lost, and the reporter with it.
        may_reporter_be_lost = was_lighthouse_silent and not lighthouse.is_separate
        replaces_reporter = receipt.is_deputy and may_reporter_be_lost and not self._console.has_left
        return receipt.is_reporter or replaces_reporter

    def close(self) -> None:
        """Close the webhook and the dashboard. Call this last, because it waits for the post of the end."""
        self._outbox.close()
        if self._starter.dashboard is not None:
            self._starter.dashboard.close()
