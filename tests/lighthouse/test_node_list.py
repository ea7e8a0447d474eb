"""The node list's ranks and its fence, driven through the lighthouse's core in virtual time."""

from __future__ import annotations

import pytest

from procguard.lighthouse.core import Core
from procguard.lighthouse.events import LighthouseOptions, MessageReceived, SendMessage
from procguard.lighthouse.node_list import CLAIMS_S, DOUBT_S, OTHER_JOB, RENEWALS_REMEMBERED, SILENT_S
from procguard.lighthouse.outcome.launch import LAUNCHER_SILENCE_S
from procguard.wire.messages import Incarnation, Settings
from procguard.wire.node_list_messages import LeaseUpdate, NodeListRequest, Presence
from procguard.wire.snapshot_messages import SnapshotRequest

EPOCH = 100
REQUEST = NodeListRequest(
    "", "", "launch", "command", "job", Presence.PRESENT, 2, False, None, None, "", True, 0.0
)


class Lighthouse:
    """A lighthouse whose owner is the launcher ``a``."""

    def __init__(self, *, restarted=False):
        options = LighthouseOptions(Settings(0.5, 2.0, 5.0, 0.5, 10.0), 1, 1, restarted)
        self.core = Core(options._replace(owner="a", launch="launch"), EPOCH, 0.0)

    def send(self, message, now):
        effects = self.core.step(MessageReceived(b"peer", message), now)
        return next((each.message for each in effects if isinstance(each, SendMessage)), None)

    def ask(self, token, now=0.0, **fields):
        return self.send(REQUEST._replace(token=token, host=f"host-{token}", **fields), now)

    def renew(self, number, now, *, owner="a", is_lost=False):
        self.send(LeaseUpdate(owner, number, now + 6.0, is_lost), now)

    def is_serving(self, now):
        return self.send(SnapshotRequest(""), now) is not None


def test_launchers_get_the_free_ranks_in_order_and_keep_them():
    lighthouse = Lighthouse()
    assert [lighthouse.ask(token).rank for token in "abcab"] == [0, 1, None, 0, 1]
    answer = lighthouse.ask("c")
    assert (answer.present, answer.ranked, answer.has_successor) == (3, 2, True)


@pytest.mark.parametrize(
    ("presence", "now", "rank"),
    [
        (Presence.PRESENT, LAUNCHER_SILENCE_S - 0.1, None),
        (Presence.PRESENT, LAUNCHER_SILENCE_S, 1),
        (Presence.LEAVING, 0.1, 1),
        (Presence.FAILED, 0.1, None),
    ],
)
def test_a_spare_takes_the_rank_of_a_silent_or_leaving_launcher_but_not_of_a_failed_script(
    presence, now, rank
):
    lighthouse = Lighthouse()
    for token in "abc":
        lighthouse.ask(token)
    lighthouse.ask("b", presence=presence)
    lighthouse.ask("a", now)
    assert lighthouse.ask("c", now).rank == rank


@pytest.mark.parametrize(("now", "rank"), [(SILENT_S - 0.1, None), (SILENT_S, 1)])
def test_a_fixed_rank_conflicts_with_a_responsive_launcher_and_replaces_a_silent_one(now, rank):
    lighthouse = Lighthouse()
    lighthouse.ask("b", rank=1, is_rank_fixed=True)
    answer = lighthouse.ask("c", now, rank=1, is_rank_fixed=True)
    assert (answer.rank, answer.problem) == (rank, "" if rank else "node rank 1 is already used by host-b")


@pytest.mark.parametrize("order", ["bc", "cb"])
def test_a_successor_gives_a_rank_to_the_later_of_two_grants(order):
    lighthouse, grants = Lighthouse(restarted=True), {"b": Incarnation(7, 9), "c": Incarnation(8, 1)}
    ranks = {token: lighthouse.ask(token, rank=1, grant=grants[token]).rank for token in 2 * order}
    assert ranks == {"b": None, "c": 1}


def test_a_returning_launcher_gets_its_rank_back_from_a_spare_that_has_not_trained():
    lighthouse, now = Lighthouse(), LAUNCHER_SILENCE_S
    grant = lighthouse.ask("b").grant
    spare = lighthouse.ask("c", now, node_count=1)
    assert spare.rank == lighthouse.ask("b", now, rank=0, grant=grant).rank == 0
    assert lighthouse.ask("c", now, rank=0, grant=spare.grant).rank is None


def test_a_successor_lets_launchers_claim_their_ranks_before_it_assigns_a_spare():
    lighthouse = Lighthouse(restarted=True)
    lighthouse.renew(1, 0.0)
    assert lighthouse.ask("c", CLAIMS_S - 0.2).rank is None
    assert lighthouse.ask("b", CLAIMS_S - 0.1, rank=0, grant=Incarnation(7, 1)).rank == 0
    assert lighthouse.ask("c", CLAIMS_S).rank == 1


@pytest.mark.parametrize("fields", [{"launch": "other"}, {"presence": Presence.VISITING}])
def test_visitors_and_other_jobs_get_no_rank(fields):
    answer = Lighthouse().ask("b", **fields)
    assert (answer.owner, answer.launch, answer.rank, answer.present) == ("a", "launch", None, 0)


def test_the_epoch_passes_the_highest_that_a_launcher_has_seen():
    lighthouse = Lighthouse()
    lighthouse.ask("b", epoch=EPOCH + 5)
    assert lighthouse.core.epoch == EPOCH + 6


@pytest.mark.parametrize(
    ("renewed_at", "heard_at", "silent_s", "is_serving"),
    [
        pytest.param(5.0, 0.0, 0.0, True, id="a silent launcher alone"),
        pytest.param(0.0, 5.0, 0.0, True, id="a lapsed lease alone"),
        pytest.param(0.0, 0.0, 0.0, False, id="both"),
        pytest.param(0.0, 5.0, SILENT_S, False, id="a lapsed lease and a launcher that gets no answers"),
    ],
)
def test_the_lighthouse_retires_if_its_lease_has_lapsed_and_a_launcher_is_silent(
    renewed_at, heard_at, silent_s, is_serving
):
    lighthouse = Lighthouse()
    lighthouse.renew(1, 0.0)
    lighthouse.ask("b", heard_at, silent_s=silent_s)
    if renewed_at:
        lighthouse.renew(2, renewed_at)
    assert lighthouse.is_serving(5.9)
    assert lighthouse.is_serving(6.0) is is_serving
    assert lighthouse.ask("b", 6.0).is_retired is not is_serving


def test_retirement_is_permanent_even_if_a_renewal_was_queued():
    lighthouse = Lighthouse()
    lighthouse.renew(1, 0.0)
    lighthouse.ask("b")
    lighthouse.renew(2, 20.0)
    assert lighthouse.ask("b", 20.0).is_retired and not lighthouse.is_serving(20.0)


@pytest.mark.parametrize(("owner", "is_serving"), [("a", False), ("b", True)])
def test_only_the_owner_can_report_that_the_lease_is_lost(owner, is_serving):
    lighthouse = Lighthouse()
    lighthouse.renew(1, 0.0, owner=owner, is_lost=True)
    assert lighthouse.is_serving(0.0) is is_serving


@pytest.mark.parametrize("restarted", [False, True])
@pytest.mark.parametrize(
    ("renewals", "is_serving"), [(RENEWALS_REMEMBERED, False), (RENEWALS_REMEMBERED + 1, True)]
)
def test_a_lost_launcher_stops_counting_after_many_renewals(restarted, renewals, is_serving):
    lighthouse = Lighthouse(restarted=restarted)
    if not restarted:  # a successor must assume such a launcher without having heard from it
        lighthouse.ask("b")
    for number in range(1 + renewals):
        lighthouse.renew(1 + number, float(number))
    assert lighthouse.is_serving(1000.0) is is_serving


@pytest.mark.parametrize(("restarted", "is_serving"), [(False, True), (True, False)])
def test_a_successor_retires_if_its_owner_never_reports_the_lease(restarted, is_serving):
    assert Lighthouse(restarted=restarted).is_serving(CLAIMS_S) is is_serving


@pytest.mark.parametrize(
    ("sign", "is_admitted"),
    [
        ({"token": "x", "presence": Presence.VISITING}, True),
        ({"token": "x", "presence": Presence.VISITING, "rank": 0, "command": "other"}, False),
        ({"token": "x"}, False),
    ],
    ids=["no sign", "a second node 0 with that command", "the owner's command fills the job"],
)
def test_a_launcher_with_another_command_joins_an_unnamed_job_only_if_no_second_job_appears(
    sign, is_admitted
):
    lighthouse, other = Lighthouse(), {"command": "other", "unnamed_nodes": 2}
    lighthouse.ask("a")
    assert lighthouse.ask("b", **other).problem == OTHER_JOB
    lighthouse.ask("a", DOUBT_S)
    lighthouse.ask(now=DOUBT_S, **sign)
    answer = lighthouse.ask("b", DOUBT_S, **other)
    assert (answer.rank, answer.problem) == ((1, "") if is_admitted else (None, OTHER_JOB))


def test_a_launcher_with_another_command_joins_a_named_job_immediately():
    lighthouse = Lighthouse()
    lighthouse.ask("a")
    assert lighthouse.ask("b", command="other").rank == 1


def test_a_launcher_with_another_command_is_removed_once_its_own_node_0_appears():
    lighthouse, other = Lighthouse(), {"command": "other", "unnamed_nodes": 2}
    for token, now in (("a", 0.0), ("b", 0.0), ("b", DOUBT_S)):
        answer = lighthouse.ask(token, now, **(other if token == "b" else {}))
    assert answer.rank == 1
    lighthouse.ask("x", DOUBT_S, presence=Presence.VISITING, rank=0, command="other")
    assert lighthouse.ask("b", DOUBT_S, command="other").problem == OTHER_JOB
    assert lighthouse.ask("c", DOUBT_S).rank == 1
