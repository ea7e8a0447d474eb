"""The account of a running job, its alerts, and which launcher posts them, in virtual time."""

from __future__ import annotations

from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.monitoring import monitoring_of
from procguard.agent.command_line.options import parse
from procguard.config.lighthouse import load_lighthouse_config
from procguard.errors import ConfigError, UsageError
from procguard.lighthouse.events import LighthouseOptions, Outbox
from procguard.lighthouse.incidents.accounts import Accounts
from procguard.report.live import lighthouse_link, outbox, publisher
from procguard.report.live.alerts import SETTLE_S, Alerts, risk_alerts
from procguard.wire.account_messages import END, AccountReport, AccountState, Alert, Standing
from tests.lighthouse.scenario import SETTINGS
from tests.report.world import World

FAILURE = Alert("1/0", "replica_failed", "", "job", 5, 1)
FINISH = Alert(END, "job_finished", "", "job", 9, 1)
VARIABLES = {"PROCGUARD_LIGHTHOUSE_HTTP_PORT": "5000", "PROCGUARD_LIGHTHOUSE_WEBHOOK_URL": "http://a/secret"}


def test_the_account_follows_a_failure_and_counts_only_committed_steps_as_lost():
    world = World()
    assert world.account().state is AccountState.STARTING
    world.train(1, 30)
    world.fail()
    world.now += 29
    assert (world.account().state, world.account().goodput) == (AccountState.RESTARTING, pytest.approx(0.5))
    world.restart()
    world.train(28, 40)
    account = world.account()
    assert (account.state, account.step, account.steps_lost) == (AccountState.TRAINING, 40, 3)
    assert account.host_failures == (("b", 1),)
    assert account.aged(60).state is AccountState.LOST


def test_a_failure_waits_for_its_diagnosis_unless_the_job_ends():
    world, alerts = World(), Alerts()
    world.train(1, 30)
    world.fail()
    assert not alerts.due(world.account(), 0.0)
    (alert,) = alerts.due(world.account(), SETTLE_S)
    assert alert.text == "Job job at step 30: rank 1 (b) was killed by SIGKILL."
    world.journal.record.outcome = "failed"
    assert [each.event for each in Alerts().due(world.account(), 0.0)] == ["replica_failed", "job_failed"]


def test_a_stall_is_one_alert_while_it_lasts_and_afterward():
    world, alerts = World(), Alerts()
    world.train(1, 30)
    world.stall(120)
    (during,) = alerts.due(world.account(), 0.0, world.journal.record.attempt)
    world.train(31, 40)
    alerts.due(world.account(), 1.0)
    assert [(each.key, each.event) for each in alerts.due(world.account(), 9.0)] == [
        (during.key, "job_stalled")
    ]


def test_each_danger_to_the_result_is_one_alert_even_if_its_details_change():
    world = World()
    world.train(1, 30)
    account = world.account()
    assert not risk_alerts(account, {"nodes": "Replaced a with b", "stragglers": "rank 1 is slow"})
    warnings = {"NaN run": "NaN at step 3. No checkpoint.", "run": "Unprotected.", "resume": "It differs."}
    first = risk_alerts(account._replace(is_checkpoint_failing=True, checkpoint_step=7), warnings)
    assert [alert.event for alert in first] == ["job_at_risk"] * 4
    assert first[-1].text.endswith("Checkpoints cannot be written, and the newest is that of step 7.")
    warnings["NaN run"] = "NaN at step 3. See step 2."
    later = risk_alerts(account._replace(step=90, is_checkpoint_failing=True, checkpoint_step=80), warnings)
    assert [old.key == new.key for old, new in zip(first, later, strict=True)] == [True, True, True, False]


class Arbiter:
    def __init__(self, owner="", runs=()):
        self.outbox, self.now = Outbox(), 0.0
        options = LighthouseOptions(SETTINGS, 1, 1, False, owner=owner, webhook="shared")
        self.accounts = Accounts(options, {}, dict(runs), self.outbox)
        self.outbox.withhold = self.accounts.withhold

    def report(self, token, *alerts, **fields):
        standing = Standing.WRITER if token == "writer" else Standing.MEMBER
        return self.accounts.report(
            "job", token, AccountReport(1, standing, None, alerts, **fields), self.now
        )

    def wait(self, seconds, *tokens):
        for _ in range(seconds):
            self.now += 1
            for token in tokens:
                self.report(token)
            self.accounts.expire(self.now)

    def posts(self):
        return [each.event["event"] for each in self.outbox.effects if each.event]


@pytest.mark.parametrize("was_delivered", [False, True])
def test_a_successor_posts_only_what_the_lost_reporter_has_not_delivered(was_delivered):
    arbiter = Arbiter()
    assert arbiter.report("writer", FAILURE).granted == (FAILURE.key,)
    assert not arbiter.report("other", FAILURE).granted
    arbiter.report("writer", delivered=(FAILURE.key,) * was_delivered)
    arbiter.wait(6, "other")
    assert bool(arbiter.report("other", FAILURE).granted) is not was_delivered
    assert arbiter.posts() == ["replica_failed"]


@pytest.mark.parametrize("owner", ["", "writer"])
def test_a_webhook_that_launcher_and_lighthouse_share_gets_each_alert_once(owner):
    arbiter = Arbiter(owner)
    arbiter.report("writer", FAILURE, FINISH, webhook="shared")  # its receipt is lost
    granted = arbiter.report("writer", FAILURE, FINISH, webhook="shared").granted
    assert (len(granted), len(arbiter.posts())) == ((2, 0) if owner else (0, 2))


def test_each_launch_has_one_end():
    arbiter = Arbiter()
    arbiter.report("other")
    assert arbiter.report("writer", FINISH, is_last=True).granted
    assert not arbiter.report("other", FINISH, is_last=True).granted
    assert arbiter.report("relaunch", FINISH).granted


@pytest.mark.parametrize(("survivors", "posts"), [(["other"], []), ([], ["replica_failed"])])
def test_the_lighthouse_posts_a_failure_itself_only_if_no_launcher_survives(survivors, posts):
    arbiter = Arbiter()
    arbiter.wait(1, "writer", "other")
    arbiter.outbox.alert("replica_failed", "lost", "job", "0", 5)
    arbiter.wait(20, *survivors)
    arbiter.wait(20)
    assert arbiter.posts() == posts


def test_the_lighthouse_names_a_lost_spare_and_a_lost_node_once_each():
    arbiter = Arbiter(runs={"job": SimpleNamespace(round=SimpleNamespace(nodes=[SimpleNamespace(name="a")]))})
    arbiter.wait(1, "writer")
    for node in ("spare", "a"):
        arbiter.outbox.alert("replica_failed", "lost", "job", node, 5)
    arbiter.report("writer", FAILURE)
    arbiter.wait(20, "writer")
    assert arbiter.posts() == ["replica_failed"] * 2
    assert [each.event["replica_id"] for each in arbiter.outbox.effects if each.event] == ["spare", "a"]


def settings(*options, **environment):
    line = parse([*options, "-m", "train"], environment)
    return monitoring_of(line, build_plan(line, environment), environment)


@pytest.mark.parametrize(
    ("options", "environment", "port", "url"),
    [
        ([], {}, 0, ""),
        ([], VARIABLES, 5000, "http://a/secret"),
        (["--replicas=2"], VARIABLES, 5000, "http://a/secret"),
        (["--http-port=0", "--webhook-url="], VARIABLES, 0, ""),
        ([], VARIABLES | {"REPLICA_GROUP_ID": "0"}, 0, ""),
        ([], VARIABLES | {"PROCGUARD_LIGHTHOUSE": "localhost"}, 0, ""),
        ([], {"PROCGUARD_LIGHTHOUSE_HTTP_PORT": "tcp://service:5000"}, 0, ""),
    ],
)
def test_options_override_the_variables_which_a_single_replica_ignores(options, environment, port, url):
    found = settings(*options, **environment)
    assert (found.http_host, found.http_port, found.webhook_url) == ("127.0.0.1", port, url)


def test_no_error_shows_an_invalid_webhook_url(caplog):
    url = "hooks.example.com/T0P"
    with pytest.raises(UsageError, match="--webhook-url") as launcher:
        settings(f"--webhook-url={url}")
    with pytest.raises(ConfigError, match="--webhook-url") as lighthouse:
        load_lighthouse_config(None, {"webhook_url": url}, {})
    assert not settings(PROCGUARD_LIGHTHOUSE_WEBHOOK_URL=url).webhook_url
    assert "Ignoring PROCGUARD_LIGHTHOUSE_WEBHOOK_URL" in caplog.text
    assert "T0P" not in f"{launcher.value}{lighthouse.value}{caplog.text}"


@pytest.fixture
def posting(monkeypatch):
    """A reporter at step 30, whose lighthouse and webhook can be unreachable."""
    world, arbiter = World(), Arbiter()
    node = SimpleNamespace(world=world, arbiter=arbiter, posts=[], has_lighthouse=True, has_webhook=True)

    def send(event, on_done):
        node.posts += [event["event"]] * node.has_webhook
        on_done(node.has_webhook)

    def request(message, *_):
        if node.has_lighthouse:
            return Mock(receipt=arbiter.accounts.report("job", "writer", message.account, world.now))
        return None

    def wait(seconds):
        for _ in range(seconds):
            world.now += 1
            world.journal.record.updated_at = world.now
            reporter._publish(None)

    for module in publisher, lighthouse_link:
        monkeypatch.setattr(module, "time", Mock(monotonic=lambda: world.now))
    monkeypatch.setattr(publisher, "start_thread", Mock())
    monkeypatch.setattr(outbox, "Webhook", lambda url: Mock(send=send))
    monkeypatch.setattr(lighthouse_link, "Observer", lambda *_: Mock(request=request))
    console = Mock(
        idle_s=0.0, is_stopped=False, is_pausing=False, start_error="", lighthouse=Mock(is_separate=False)
    )
    reporter = publisher.Publisher(settings("--webhook-url=http://127.0.0.1/"), console)
    reporter._recorder, node.wait = Mock(current=lambda: world.journal.record), wait
    node.publisher = reporter
    world.train(1, 30)
    wait(1)
    return node


@pytest.mark.parametrize(("other_reports_s", "exits_s"), [(0.5, 0.5), (inf, publisher.OTHERS_LEARN_S)])
def test_the_lighthouse_runs_until_a_slower_node_knows_that_the_end_was_posted(
    posting, other_reports_s, exits_s
):
    began_at = posting.world.now

    def sleep(seconds):
        posting.world.now += seconds
        if posting.world.now - began_at >= other_reports_s:
            assert END in posting.arbiter.report("other").delivered

    publisher.time.sleep = sleep
    posting.arbiter.report("other")
    posting.publisher.finish(None, "finished")
    posting.publisher._publish_end()
    assert posting.posts == ["job_finished"]
    assert posting.world.now - began_at == pytest.approx(exits_s, abs=2 * publisher.LAST_INTERVAL_S)


def test_a_node_that_cannot_reach_the_lighthouse_posts_one_stall(posting):
    posting.has_lighthouse = False
    posting.wait(20)
    assert not posting.posts
    posting.wait(40)
    assert posting.posts == ["job_stalled"]


def test_a_post_that_was_lost_in_an_outage_arrives_once_afterward(posting):
    posting.world.fail()
    posting.has_webhook = False
    posting.wait(45)
    posting.has_webhook = True
    posting.world.restart()
    posting.world.train(31, 32)
    posting.wait(10)
    assert posting.posts == ["replica_failed"]


@pytest.mark.parametrize("has_restarted", [False, True])
def test_a_job_that_waits_for_a_node_is_stalled_but_a_slow_start_is_not(posting, has_restarted):
    posting.world.fail()
    if has_restarted:
        posting.world.restart()
    posting.wait(90)
    assert posting.posts == ["replica_failed", *([] if has_restarted else ["job_stalled"])]
