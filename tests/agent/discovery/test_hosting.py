"""The decisions of one launcher about the lease and its seat, in virtual time."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from procguard.agent.discovery.hosting import (
    CONFLICT_S,
    LAPSED_S,
    NEWCOMER_DELAY_S,
    OUTCOME_RECORDED_S,
    READ_S,
    RENEWALS_MISSED_MAX,
    VALID_S,
    Hosting,
)
from procguard.agent.discovery.hosting_types import AccessLease, Log, Send, Settings, StartLighthouse
from procguard.env import Address
from procguard.errors import LighthouseUnreachable, RendezvousClosed, UsageError
from procguard.wire.lease_record import LeaseRecord
from procguard.wire.messages import Incarnation
from procguard.wire.node_list_messages import LeaseUpdate, NodeListAnswer, Presence
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from procguard.wire.rendezvous_messages import RunEnd

TICK_S, EPOCH = 0.125, 1000
HOME, OWN, THIRD = Address("home", 29510), Address("own", 29510), Address("third", 29510)
RECORD = LeaseRecord(10, "holder", "home", str(HOME), "launch", "home", EPOCH, is_shared=True)
MOVED = replace(RECORD, holder="third", host="third", address=str(THIRD))
ANSWER = NodeListAnswer(
    EPOCH, "holder", "launch", lease_number=10, rank=1, grant=Incarnation(EPOCH, 2), present=2
)
OWN_ANSWER = NodeListAnswer(5, "me", "launch", rank=0, present=1)
FINISHED = OutcomeView(JobOutcome.FINISHED, 9, is_final=True)


class Launcher:
    """A state machine, with the newest record in its directory and the answer at each address."""

    def __init__(self, record, answers, **settings):
        self.settings = Settings("me", "own", "launch", "command", "", "job", 2, 1, HOME)._replace(**settings)
        self.state, self.now = Hosting(self.settings, "/shared", 0.0), 0.0
        self.record, self.answers, self.storage = record, answers, "works"
        self.effects, self._access = [], None

    def run(self, seconds, *, is_renewed=False):
        for _ in range(round(seconds / TICK_S)):
            self.now += TICK_S
            if is_renewed and self.now % 1 == 0:
                self.record = replace(self.record, number=self.record.number + 1)
            for effect in self.state.step(self.now):
                self.effects.append(effect)
                if isinstance(effect, AccessLease):
                    self._access = effect
                elif isinstance(effect, Send) and not isinstance(effect.message, LeaseUpdate):
                    self._answer(effect.address)
            if self._access and self.storage != "hangs":
                self._store(self._access.record)
        return self

    def _answer(self, address):
        if address in self.answers:
            self.state.receive(address, self.answers[address], self.now)

    def _store(self, record):
        self._access = None
        if self.storage in ("fails", "refuses"):
            self.state.storage_failed("Input/output error", self.now, may_pass=self.storage == "fails")
            return
        if record and (self.record is None or record.number > self.record.number):
            self.record = replace(record, address=record.address or str(OWN))
        self.state.stored(self.record, self.now)

    def all(self, kind):
        return [each for each in self.effects if isinstance(each, kind)]

    @property
    def has_contended(self):
        return any(each.record for each in self.all(AccessLease))

    @property
    def update(self):
        return [each.message for each in self.all(Send) if isinstance(each.message, LeaseUpdate)][-1]

    @property
    def may_train(self):
        return self.state.may_train(self.now)


def follower(record=RECORD, **settings):
    return Launcher(record, {HOME: ANSWER}, **settings).run(2.0, is_renewed=record is not None)


def node_0(record):
    return Launcher(record, {HOME: OWN_ANSWER}, rank=0, hosts_fixed_address=True)


def newcomer(record, answers):
    return Launcher(record, answers, fixed_address=None, rank=None)


# --- contention


@pytest.mark.parametrize("is_reachable", [False, True])
@pytest.mark.parametrize("is_renewed", [False, True])
def test_a_launcher_contends_only_if_the_lighthouse_is_unreachable_and_the_lease_has_lapsed(
    is_reachable, is_renewed
):
    launcher = follower()
    launcher.answers = launcher.answers if is_reachable else {}
    assert not launcher.run(LAPSED_S - 1, is_renewed=is_renewed).has_contended
    assert launcher.run(5.0, is_renewed=is_renewed).has_contended is not (is_reachable or is_renewed)


@pytest.mark.parametrize("answers_s", [0.0, 5.0])
def test_the_winner_tells_its_lighthouse_how_long_the_previous_holder_has_been_silent(answers_s):
    launcher = follower().run(READ_S + 1)  # sees the last record
    launcher.answers = {HOME: ANSWER._replace(is_retired=True)}
    launcher.run(answers_s)
    launcher.answers = {}
    update = launcher.run(LAPSED_S + 2).update
    assert update.predecessor == RECORD.holder
    assert update.predecessor_silent_s == pytest.approx(LAPSED_S + 2, abs=1.0)


def test_the_winner_starts_one_lighthouse_after_the_recorded_epoch_and_keeps_renewing():
    launcher = follower()
    launcher.answers = {}
    launcher.run(20.0)
    first, *renewals = [each.record for each in launcher.all(AccessLease) if each.record]
    (start,) = launcher.all(StartLighthouse)
    # A second successor must pass this lighthouse even if it finds only the first record.
    second = Launcher(RECORD, {HOME: ANSWER}, token="second").run(2.0)
    second.record, second.answers = replace(first, address=str(THIRD)), {}
    assert EPOCH < start.after_epoch < second.run(20.0).all(StartLighthouse)[0].after_epoch
    assert launcher.state.address == OWN and len(renewals) >= 5
    assert VALID_S - 1 <= launcher.update.valid_until - launcher.now <= VALID_S


@pytest.mark.parametrize("record", [None, replace(RECORD, holder="of an earlier run")])
def test_a_launcher_with_a_node_local_directory_never_contends_and_says_so(record):
    launcher = Launcher(record, {HOME: ANSWER}).run(15.0)
    assert launcher.may_train and "cannot take over" in launcher.all(Log)[0].text
    launcher.answers = {}
    assert not launcher.run(60.0).has_contended


@pytest.mark.parametrize(
    ("renewals", "contends"), [(RENEWALS_MISSED_MAX - 5, True), (RENEWALS_MISSED_MAX + 1, False)]
)
def test_a_launcher_that_the_lighthouse_may_have_forgotten_does_not_contend(renewals, contends):
    launcher = follower()
    launcher.answers = {}
    assert launcher.run(renewals, is_renewed=True).run(20.0).has_contended is contends


def test_time_in_which_a_launcher_was_suspended_does_not_count_toward_a_lapse():
    launcher = follower()
    launcher.answers, launcher.now = {}, 100.0
    assert not launcher.run(5.0).has_contended


@pytest.mark.parametrize(("outcome", "contends"), [(None, True), (FINISHED, False)])
def test_a_spare_succeeds_a_holder_that_has_exited_unless_the_job_has_ended(outcome, contends):
    launcher = newcomer(RECORD, {HOME: ANSWER._replace(rank=None, grant=None)}).run(2.0, is_renewed=True)
    launcher.record, launcher.answers = replace(RECORD, number=13, is_released=True, outcome=outcome), {}
    launcher.run(3.0)
    assert (launcher.has_contended, launcher.state.has_job_exited(launcher.now)) == (contends, not contends)


# --- the end of a job without replicas

WITHOUT_REPLICAS = {"job_prefix": "rdzv/", "node_count": 0}


def running_node(role):
    if role == "host":
        launcher = Launcher(None, {HOME: OWN_ANSWER}, rank=0, hosts_fixed_address=True, **WITHOUT_REPLICAS)
        return launcher.run(2.0)
    if role == "fixed rank":
        return follower(**WITHOUT_REPLICAS)
    answers = {HOME: ANSWER._replace(rank=None, grant=None)}
    launcher = Launcher(RECORD, answers, fixed_address=None, rank=None, **WITHOUT_REPLICAS)
    return launcher.run(2.0, is_renewed=True)


@pytest.mark.parametrize(
    ("end", "outcome"), [(RunEnd.SUCCEEDED, JobOutcome.FINISHED), (RunEnd.FAILED, JobOutcome.FAILED)]
)
def test_the_lease_records_the_end_of_a_rendezvous_that_the_lighthouse_has_forgotten(end, outcome):
    launcher = running_node("host")
    launcher.state.run_ended(end, launcher.now)
    assert launcher.run(TICK_S).record.outcome.outcome is outcome
    assert launcher.run(3.0).state.release().record.outcome.outcome is outcome
    assert launcher.state.error is None


@pytest.mark.parametrize("role", ["host", "fixed rank", "any rank"])
@pytest.mark.parametrize("is_released", [True, False])
@pytest.mark.parametrize("outcome", [JobOutcome.FINISHED, JobOutcome.FAILED])
def test_a_node_that_thaws_after_its_job_has_ended_gets_the_result_and_does_not_take_over(
    role, is_released, outcome
):
    launcher = running_node(role)
    last = replace(MOVED, number=50, is_released=is_released, outcome=OutcomeView(outcome, is_final=True))
    launcher.record, launcher.answers, launcher.now = last, {}, 100.0
    error = launcher.run(1.0 if is_released else LAPSED_S + 1).state.error
    assert isinstance(error, RendezvousClosed) and error.succeeded is (outcome is JobOutcome.FINISHED)
    assert launcher.run(30.0).record == last and not launcher.state.is_serving


@pytest.mark.parametrize("role", ["fixed rank", "any rank"])
def test_a_node_takes_over_from_a_host_that_has_left_a_running_rendezvous(role):
    launcher = running_node(role)
    launcher.record, launcher.answers = replace(RECORD, number=50, is_released=True), {}
    assert launcher.run(3.0).state.is_holder and launcher.state.error is None


@pytest.mark.parametrize("fixed_address", [None, HOME])
def test_a_new_launch_does_not_get_the_result_of_a_job_whose_host_is_still_exiting(fixed_address):
    ended = replace(RECORD, outcome=FINISHED)
    launcher = Launcher(ended, {HOME: ANSWER}, fixed_address=fixed_address, **WITHOUT_REPLICAS)
    launcher.run(2.0, is_renewed=True)
    launcher.record, launcher.answers = replace(ended, number=50, is_released=True), {}
    assert launcher.run(3.0).state.is_holder and launcher.state.error is None


# --- holding


def test_a_holder_with_a_hung_disk_keeps_serving_but_does_not_extend_the_lease():
    launcher = node_0(None).run(2.0)
    launcher.storage = "hangs"
    launcher.run(30.0)
    assert launcher.state.is_serving and not launcher.update.is_lost and not launcher.all(StartLighthouse)
    assert launcher.update.valid_until <= 2.0 + VALID_S


def test_a_holder_says_at_once_that_the_storage_has_paused_its_lighthouse():
    launcher = node_0(None).run(2.0)
    launcher.storage = "hangs"
    assert not launcher.run(10.0).all(Log)
    launcher.answers = {HOME: OWN_ANSWER._replace(is_retired=True)}
    (log,) = launcher.run(10.0).all(Log)
    assert "cannot renew the lease in /shared" in log.text


def test_a_holder_whose_number_was_taken_retires_its_lighthouse_and_follows():
    launcher = node_0(None).run(2.0)
    launcher.record = MOVED
    launcher.run(2.0)
    assert launcher.update.is_lost and launcher.state.address == THIRD


def test_a_holder_that_finds_no_readable_record_does_not_conclude_that_it_needs_no_lease():
    launcher = node_0(None).run(2.0)
    launcher.storage = "hangs"
    launcher.run(VALID_S).answers = {HOME: OWN_ANSWER._replace(is_retired=True)}
    launcher.run(20.0).state.stored(LeaseRecord(50), launcher.now)
    launcher.run(1.0)
    assert launcher.update.valid_until < launcher.now and not launcher.all(StartLighthouse)


def test_a_holder_that_renews_after_a_lapse_outwaits_any_contender_before_it_restarts_its_lighthouse():
    launcher = node_0(None).run(2.0)
    launcher.storage = "fails"
    launcher.run(VALID_S).answers = {HOME: OWN_ANSWER._replace(is_retired=True)}
    launcher.run(20.0).storage = "works"
    assert not launcher.run(VALID_S).all(StartLighthouse)
    assert len(launcher.run(3.0).all(StartLighthouse)) == 1


# --- starting


@pytest.mark.parametrize(
    ("record", "restarts"),
    [
        pytest.param(None, False, id="new directory"),
        pytest.param(replace(RECORD, is_released=True, outcome=FINISHED), False, id="ended job"),
        pytest.param(replace(RECORD, host="own"), True, id="restarted launcher"),
        pytest.param(MOVED, True, id="lost successor"),
    ],
)
def test_node_0_replaces_its_lighthouse_before_training_if_it_continues_a_job(record, restarts):
    launcher = node_0(record).run(LAPSED_S + 3)
    starts = launcher.all(StartLighthouse)
    assert launcher.state.is_holder and (len(starts), launcher.may_train) == (restarts, not restarts)
    if restarts:
        launcher.answers = {HOME: OWN_ANSWER._replace(epoch=starts[0].after_epoch + 1)}
        assert starts[0].after_epoch > EPOCH and launcher.run(1.0).may_train


def test_a_replaced_node_0_follows_the_lease_before_training():
    launcher = node_0(MOVED)
    assert not launcher.run(0.5).may_train
    launcher.answers[THIRD] = ANSWER._replace(owner="third", rank=0)
    assert launcher.run(2.0).may_train and launcher.state.address == THIRD
    assert launcher.update.is_lost and not launcher.has_contended


def test_a_replaced_node_0_that_never_reaches_the_holder_reads_the_outcome_from_the_lease():
    launcher = node_0(MOVED).run(3.0, is_renewed=True)
    launcher.record = replace(MOVED, number=20, is_released=True, outcome=FINISHED)
    assert launcher.run(1.0).state.inherited_outcome == FINISHED


def test_a_replaced_node_0_does_not_train_on_its_own_lighthouse_because_its_disk_hangs():
    launcher = node_0(MOVED).run(0.5)
    launcher.storage = "hangs"
    assert not launcher.run(60.0).may_train


def test_an_unusable_directory_only_delays_a_job_with_a_fixed_address():
    launcher = node_0(None)
    launcher.storage = "fails"
    assert not launcher.run(1.0).may_train
    assert launcher.run(15.0).may_train and launcher.state.error is None
    assert ["Cannot use the lease" in each.text for each in launcher.all(Log)] == [True]


@pytest.mark.parametrize(("present", "has_joined"), [(1, False), (2, True)])
def test_a_job_without_a_fixed_address_starts_only_if_most_nodes_share_the_directory(present, has_joined):
    launcher = newcomer(None, {OWN: OWN_ANSWER._replace(present=present)}).run(2.0)
    assert launcher.all(StartLighthouse) == [StartLighthouse(0)] and launcher.state.has_joined is has_joined


def test_a_node_that_stays_alone_times_out_with_a_hint_about_the_file_system():
    error = (
        Launcher(None, {OWN: OWN_ANSWER}, fixed_address=None, rank=None, timeout_s=5.0).run(6.0).state.error
    )
    assert isinstance(error, LighthouseUnreachable) and "file system that all nodes share" in str(error)


def test_a_newcomer_lets_the_jobs_own_launchers_contend_first():
    launcher = newcomer(RECORD, {})
    assert not launcher.run(LAPSED_S + NEWCOMER_DELAY_S).has_contended
    assert launcher.run(1.0).has_contended and launcher.record.job == RECORD.job


@pytest.mark.parametrize(("storage", "problem"), [("fails", "Input/output"), ("hangs", "did not respond")])
def test_a_takeover_that_the_storage_has_delayed_says_why(storage, problem):
    launcher = follower()
    launcher.answers, launcher.storage = {}, storage
    launcher.run(40.0).storage = "works"
    (start,) = launcher.run(15.0).all(StartLighthouse)
    assert problem in start.problem and 30 < start.delay_s < 55


def test_a_newcomer_retries_a_storage_error_that_may_pass():
    launcher = newcomer(RECORD, {HOME: ANSWER})
    launcher.storage = "fails"
    assert "Input/output error" in launcher.run(30.0).all(Log)[-1].text
    launcher.storage = "works"
    assert launcher.run(4.0, is_renewed=True).state.has_joined and launcher.state.error is None


@pytest.mark.parametrize(("storage", "kind"), [("fails", LighthouseUnreachable), ("refuses", UsageError)])
def test_only_a_permanent_storage_error_is_a_usage_error(storage, kind):
    launcher = Launcher(RECORD, {}, fixed_address=None, rank=None, timeout_s=5.0)
    launcher.storage = storage
    error = launcher.run(1.0 if kind is UsageError else 6.0).state.error
    assert type(error) is kind and "Input/output error" in str(error)


def test_a_newcomer_that_can_read_the_lease_but_not_the_key_exits():
    launcher = newcomer(RECORD, {}).run(1.0)
    launcher.storage = "refuses"
    assert type(launcher.run(2.0).state.error) is UsageError


# --- copies of the directory


def presences_at(launcher, address):
    return {each.message.presence for each in launcher.all(Send) if each.address == address}


def test_a_launcher_with_a_copy_of_the_directory_starts_its_own_job():
    copied = replace(RECORD, is_shared=False)  # see ``read_lease``
    launcher = newcomer(copied, {HOME: ANSWER._replace(lease_number=20), OWN: OWN_ANSWER}).run(1.0)
    assert presences_at(launcher, HOME) == {Presence.VISITING}
    assert launcher.state.address == OWN and launcher.record.job != RECORD.job
    assert "is a copy" in launcher.all(Log)[0].text
    assert not launcher.state.has_joined, "the other job's nodes do not show that this directory is shared"


def test_a_launcher_waits_for_a_holder_that_cannot_write_and_then_joins():
    launcher = newcomer(RECORD, {HOME: ANSWER}).run(60.0)
    assert presences_at(launcher, HOME) == {Presence.VISITING} and not launcher.has_contended
    assert launcher.run(1.5, is_renewed=True).state.rank == 1


def test_a_launcher_with_a_stale_view_of_the_directory_joins_the_running_job():
    launcher = newcomer(RECORD, {}).run(1.0)
    launcher.state.receive(HOME, answer := ANSWER._replace(lease_number=20), launcher.now)
    launcher.record, launcher.answers = replace(RECORD, number=20), {HOME: answer}
    assert launcher.run(1.0).state.rank == 1 and launcher.record.holder == RECORD.holder


# --- ranks and conflicts


def test_a_launcher_whose_seat_was_given_away_becomes_a_spare():
    launcher = newcomer(RECORD, {HOME: ANSWER}).run(2.0, is_renewed=True)
    assert launcher.state.rank == 1
    launcher.answers = {HOME: ANSWER._replace(rank=None, grant=None)}
    assert launcher.run(1.0).state.rank is None and launcher.state.error is None


@pytest.mark.parametrize(
    ("record", "answer", "fixed_address", "text"),
    [
        (None, ANSWER._replace(launch="other"), HOME, "belongs to another job"),
        (None, ANSWER._replace(rank=None, problem="node rank 1 is already used"), HOME, "unique --node-rank"),
        (replace(RECORD, launch="other"), ANSWER._replace(launch="other"), None, "in use by another job"),
    ],
)
def test_a_conflict_is_an_error_once_the_other_party_has_had_time_to_exit(
    record, answer, fixed_address, text
):
    launcher = Launcher(record, {HOME: answer}, fixed_address=fixed_address)
    assert (
        launcher.run((OUTCOME_RECORDED_S if record else CONFLICT_S) - 1, is_renewed=bool(record)).state.error
        is None
    )
    error = launcher.run(4.0, is_renewed=bool(record)).state.error
    assert isinstance(error, UsageError) and text in str(error) and not launcher.has_contended


@pytest.mark.parametrize("lease_number", [0, 10])
def test_a_launcher_claims_its_seat_elsewhere_only_with_the_grant_of_a_lease_holder(lease_number):
    """A replaced node 0 may seat a duplicate of a running node before it finds the lease."""
    launcher = Launcher(None, {HOME: ANSWER._replace(lease_number=lease_number)}).run(2.0)
    request = [each.message for each in launcher.effects if isinstance(each, Send)][-1]
    assert request.grant == (ANSWER.grant if lease_number else None)
