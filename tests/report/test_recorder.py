"""A ``Recorder`` that follows the feeds of two successive lighthouses."""

from __future__ import annotations

import socket
import time
from contextlib import closing

import pytest

from procguard.lighthouse.incidents.feed import Feed
from procguard.report import recorder as recorders
from procguard.report import writer as writers
from procguard.report.recorder import Recorder
from procguard.wire.codec import decode, encode
from procguard.wire.feed_messages import EventKind, FeedEvent
from tests.harness.waiting import until


class FeedTransport:
    """Answers like a lighthouse, unless ``feed`` is None."""

    def __init__(self):
        self.feed, self._frames = None, []

    def start_lighthouse(self, replicas, step, host=""):
        feed = Feed(now := time.monotonic())
        for name in replicas:
            feed.add(FeedEvent(EventKind.JOIN, step, name, (host or f"host-{name}",), "1.1"), now)
        feed.add(FeedEvent(EventKind.QUORUM, step), now)
        feed.commit(step + 1, len(replicas), now)
        self.feed = feed

    def send(self, frame):
        if feed := self.feed:
            self._frames.append(encode(feed.answer(decode(frame), 1, time.monotonic())._replace(writer="")))

    def receive(self, limit):
        frames, self._frames = self._frames, []
        return frames

    def wait(self, timeout_s):
        time.sleep(0 if self._frames else timeout_s)

    def reconnect(self):
        pass

    def close(self):
        pass


@pytest.fixture(autouse=True)
def short_intervals(monkeypatch):
    for module, name in (recorders, "POLL_S"), (recorders, "ANSWER_S"), (writers, "POLL_S"):
        monkeypatch.setattr(module, name, 0.02)
    monkeypatch.setattr(writers, "WRITE_S", 0.1)


def test_a_node_that_is_stopped_while_no_lighthouse_runs_is_never_shown_as_lost(tmp_path):
    with (
        closing(Recorder(lambda: str(tmp_path), lambda: False)) as survivor,
        closing(Recorder(lambda: str(tmp_path), lambda: False)) as stopped,
    ):
        transports = FeedTransport(), FeedTransport()
        for recorder, transport in zip((survivor, stopped), transports, strict=True):
            transport.start_lighthouse("abc", 0)
            recorder.follow(lambda transport=transport: transport, "job")
        until(lambda: survivor.current().step == stopped.current().step == 1, "both have read the feed")

        transports[0].feed = None
        stopped.witnessed("departure", ["host-b"], "left after receiving SIGTERM", has_peers=True)
        until(lambda: survivor.has_departed("host-b"), "the survivor has read the departure")
        transports[0].start_lighthouse("c", 1)
        incidents = until(survivor.incidents, "the new lighthouse has answered")
    assert [(each.replica, each.kind) for each in incidents] == [("a", "failure"), ("b", "departure")]


@pytest.mark.parametrize(("has_left", "failures"), [(True, 0), (False, 1)])
def test_a_new_lighthouse_after_the_last_step_is_a_failure_only_if_the_old_node_has_not_left(
    tmp_path, has_left, failures
):
    host = socket.gethostname()  # the replacement of the node that leaves has the same name
    has_taken_over = False
    with (
        closing(Recorder(lambda: str(tmp_path), lambda: has_taken_over)) as survivor,
        closing(Recorder(lambda: str(tmp_path), lambda: True)) as server,
    ):
        transports = FeedTransport(), FeedTransport()
        transports[0].start_lighthouse("ab", 0, host)
        transports[1].feed = transports[0].feed
        for recorder, transport in zip((server, survivor), transports, strict=True):
            recorder.follow(lambda transport=transport: transport, "job")
            until(lambda recorder=recorder: recorder.current().server, "it has read the feed")
        if has_left:
            server.witnessed("departure", [host], "left after receiving SIGTERM", has_peers=True)
            until(lambda: list(tmp_path.rglob("*.departure")), "the departure is stored")
        server.close()
        transports[1].feed = None
        has_taken_over = True
        until(lambda: survivor._launch.server != survivor.current().server, "the survivor has taken over")
        assert survivor.finish("finished", awaits_writer=False).failures == failures
