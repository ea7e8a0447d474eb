"""``Webhook``, which posts events as JSON to a URL such as a Slack webhook, tested with a local server."""

from __future__ import annotations

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from procguard.system.network import webhook
from procguard.system.network.webhook import Webhook
from tests.harness.waiting import until
from tests.lighthouse.running import Lighthouse
from tests.lighthouse.trainer import Trainer


class Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.user_agent = self.headers["User-Agent"]
        self.server.events.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        self.server.responsive.wait(60)
        self.send_response(self.server.statuses.pop(0) if self.server.statuses else 204)
        self.send_header("Location", "/elsewhere")
        self.end_headers()

    def log_message(self, *arguments):
        pass


@pytest.fixture
def server():
    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        server.events, server.statuses, server.responsive = [], [], threading.Event()
        server.responsive.set()
        server.hook = Webhook(f"http://127.0.0.1:{server.server_port}/secret", retry_delays_s=(0, 0))
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        yield server
        server.responsive.set()
        server.hook.close()
        server.shutdown()


def test_slack_mentions_links_and_formatting_in_event_text_are_disabled(server):
    text = "bad sample: <!channel> <https://example.com|log> & *more*"
    server.hook.send({"text": text})
    until(lambda: server.events, "the event arrives")
    escaped = "bad sample: &lt;!channel&gt; &lt;https://example.com|log&gt; &amp; *more*"
    content = r"bad sample: \<!channel\> \<https://example.com\|log\> & \*more\*"
    discord = {"content": content, "allowed_mentions": {"parse": []}}
    assert server.events == [{"text": escaped, "mrkdwn": False, "plain_text": text, **discord}]


def test_a_long_post_has_the_length_and_the_user_agent_that_discord_accepts(server):
    server.hook.send({"text": "x" * 4000})
    until(lambda: server.events, "the event arrives")
    assert 0 < len(server.events[0]["content"]) <= 2000 and server.user_agent == "ProcGuard"


def test_events_arrive_in_order_after_a_retry(server):
    server.statuses.append(503)
    server.hook.send({"n": 1})
    server.hook.send({"n": 2})
    until(lambda: len(server.events) == 3, "three requests")
    assert server.events == [{"n": 1}, {"n": 1}, {"n": 2}]


@pytest.mark.parametrize("status", [500, 302])
def test_a_failed_delivery_is_logged_without_the_secret_path_of_the_webhook_url(server, status, caplog):
    server.statuses += [status] * 3
    server.hook.send({})
    until(lambda: str(status) in caplog.text, "the warning")
    assert "secret" not in caplog.text


def test_send_drops_events_beyond_the_queue_limit_instead_of_blocking_on_a_hung_endpoint(server, monkeypatch):
    monkeypatch.setattr(webhook, "PENDING_MAX", 3)
    hook = Webhook(f"http://127.0.0.1:{server.server_port}")
    server.responsive.clear()
    for n in range(10):
        hook.send({"n": n})
    assert hook.dropped == 7
    server.responsive.set()
    until(lambda: len(server.events) == 3, "the queued events")
    hook.close()


@pytest.mark.slow
def test_lighthouse_posts_a_replica_failed_event_to_its_webhook_url(server):
    with Lighthouse("--port=0", f"--webhook-url=http://127.0.0.1:{server.server_port}/") as lighthouse:
        lighthouse.listening()
        # The replica joins the lighthouse but never sends a heartbeat, so it is marked as failed.
        lighthouse.answer(Trainer("train:a", 1).hello())
        (event,) = until(lambda: [e for e in server.events if e["event"] == "replica_failed"], "the event")
    assert (event["job_id"], event["replica_id"]) == ("train", "a")
