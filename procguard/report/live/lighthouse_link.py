"""Sends a ``Publisher``'s reports to the lighthouse, and keeps what the latest answer has shown.

That answer is a *receipt*. It states whether this launcher is the *reporter*, which posts the job's alerts,
or the *deputy*, which replaces a reporter that is lost together with the lighthouse.
"""

from __future__ import annotations

import time
from uuid import uuid4

from procguard.admin.query import RECONNECT_AFTER_S, Observer
from procguard.report.live.settings import Contact
from procguard.wire.account_messages import AccountReceipt, AccountReport
from procguard.wire.codec import try_decode
from procguard.wire.feed_messages import FeedAnswer, FeedRequest

ANSWER_S = 1.0
REPORTER_CUT_OFF_S = 25.0
DEPUTY_CUT_OFF_S = 35.0
"""Both exceed the time that another node needs to replace a lost lighthouse."""


class LighthouseLink:
    """The connection to the lighthouse at ``contact``, which is None while the job has none."""

    def __init__(self, contact: Contact | None) -> None:
        self.contact = contact
        self.receipt: AccountReceipt | None = None
        self.answered_at = time.monotonic()
        self.is_old = False
        """Whether the lighthouse is of an earlier release, which answers without a receipt."""
        self._token = uuid4().hex
        self._serial = 0
        self._observer: Observer | None = None

    @property
    def grants_alerts(self) -> bool:
        """Whether there is a lighthouse that decides which launcher posts an alert."""
        return self.contact is not None and not self.is_old

    @property
    def is_separate(self) -> bool:
        """Whether there is a lighthouse that the user has started, and not one of the job's launchers."""
        return self.contact is not None and self.contact.is_separate

    @property
    def is_cut_off(self) -> bool:
        """Whether this node is the reporter or the deputy, and has long had no answer.

        In a job without replicas, ``Publisher`` then posts an alert about a stall without the lighthouse.
        """
        receipt = self.receipt
        silent_s = time.monotonic() - self.answered_at
        if receipt is None or not (receipt.is_reporter or receipt.is_deputy):
            return False
        return silent_s > (REPORTER_CUT_OFF_S if receipt.is_reporter else DEPUTY_CUT_OFF_S)

    def switch_to(self, contact: Contact | None) -> None:
        if self.contact is not contact:
            self.close()
            self.contact = contact
            self._observer = None

    def request(self, report: AccountReport) -> AccountReceipt | None:
        """Send ``report`` under the next serial number, and return its receipt if one arrives in time."""
        assert self.contact is not None
        self._serial += 1
        self._observer = self._observer or Observer(self.contact.connect(), RECONNECT_AFTER_S)
        # The report travels in the request with which launchers poll for events, but asks for none.
        request = FeedRequest(
            self.contact.job_id,
            self._token,
            feed="",
            position=0,
            uptime_s=0.0,
            can_write=False,
            is_writer=False,
            notes=(),
            account=report._replace(serial=self._serial),
        )
        if (answer := self._observer.request(request, self._decode_answer, ANSWER_S)) is None:
            return None
        self.receipt = answer.receipt
        self.is_old = answer.receipt is None
        self.answered_at = time.monotonic()
        return answer.receipt

    def _decode_answer(self, frame: bytes) -> FeedAnswer | None:
        """Return the answer in ``frame``, unless it is a late one to an earlier report."""
        answer = try_decode(frame)
        if isinstance(answer, FeedAnswer) and (not answer.receipt or answer.receipt.serial == self._serial):
            return answer
        return None

    def close(self) -> None:
        if self._observer is not None:
            self._observer.close()
