"""The message types that the lighthouse (the quorum server) exchanges with replicas.

A kind number identifies the type of a message on the wire. A ``Notice`` announces that a replica has failed
or left, and its ``Cause`` gives the reason. The lighthouse publishes it under the job's topic, a byte prefix
that subscribers filter on.
"""

from __future__ import annotations

import signal
from typing import get_args

import pytest
from hypothesis import given
from hypothesis import strategies as st

from procguard.wire.messages import (
    EPOCH_MAX,
    QUORUM_NUMBER_BITS,
    Cause,
    CauseKind,
    Incarnation,
    Notice,
    QuorumId,
    listener_topic,
    notice_topic,
)
from procguard.wire.protocol import KIND_OF, KINDS, FromLighthouse, FromMember

EPOCHS = st.integers(0, EPOCH_MAX)
NUMBERS = st.integers(0, (1 << QUORUM_NUMBER_BITS) - 1)
QUORUM_IDS = st.builds(QuorumId, EPOCHS, NUMBERS)
JOB_IDS = st.text(min_size=1, max_size=255).filter(lambda job_id: "\0" not in job_id)


def test_every_message_type_has_a_kind_number_and_is_sent_either_to_or_from_the_lighthouse():
    """No message type is sent in both directions."""
    assert {KINDS[number] for number in KIND_OF.values()} == set(KINDS.values())
    assert set(get_args(FromMember)) | set(get_args(FromLighthouse)) == set(KINDS.values())
    assert not set(get_args(FromMember)) & set(get_args(FromLighthouse))


def test_message_kind_numbers_match_the_fixed_list_for_protocol_version_1():
    """Renumbering would break older peers. Add new message types to the list, but never change an entry."""
    names = {number: message.__name__ for number, message in KINDS.items()}
    assert names == {
        1: "Hello",
        2: "Heartbeat",
        3: "QuorumRequest",
        4: "Leave",
        5: "Obituary",
        6: "Resync",
        7: "SnapshotRequest",
        8: "Lookup",
        9: "AnswerWanted",
        10: "Kill",
        11: "NodeReport",
        12: "StoreRequest",
        13: "Drain",
        14: "Diagnosis",
        15: "Vitals",
        16: "Blocked",
        17: "LaunchReport",
        18: "NodeListRequest",
        19: "LeaseUpdate",
        20: "CheckReport",
        21: "FeedRequest",
        32: "Welcome",
        33: "Rejected",
        34: "Rejoin",
        35: "HelloWanted",
        36: "QuorumFormed",
        37: "QuorumWaiting",
        38: "Excluded",
        39: "Ack",
        40: "Snapshot",
        41: "NoticeBatch",
        42: "Beacon",
        43: "LookedUp",
        44: "OperatorAnswer",
        45: "RunStatus",
        46: "RoundFormed",
        47: "StoreAnswer",
        48: "Diagnose",
        49: "Abort",
        50: "LaunchStatus",
        51: "NodeListAnswer",
        52: "CheckAnswer",
        53: "FeedAnswer",
    }


@given(QUORUM_IDS, QUORUM_IDS)
def test_converting_quorum_ids_to_int64_preserves_their_order_and_uniqueness(one, other):
    assert (one.packed < other.packed) == (one < other)
    assert (one.packed == other.packed) == (one == other)
    assert 0 <= one.packed < 1 << 63


def test_incarnation_ids_sort_by_epoch_then_number_and_print_as_epoch_dot_number():
    """A replica gets a new incarnation ID each time it joins the job.

    The epoch increases with each start of the lighthouse. Quorum IDs print in the same format.
    """
    assert Incarnation(1, 9) < Incarnation(2, 0) < Incarnation(2, 1)
    assert (str(Incarnation(2, 1)), str(QuorumId(7, 3))) == ("2.1", "7.3")


@pytest.mark.parametrize(
    ("cause", "expected_text"),
    [
        (Cause(CauseKind.HEARTBEAT_TIMEOUT), "heartbeat timed out"),
        (Cause(CauseKind.PROCESS_EXIT), "process exited"),
        (Cause(CauseKind.PROCESS_EXIT, exit_code=3), "exited with code 3"),
        (Cause(CauseKind.PROCESS_EXIT, signal=signal.SIGKILL), "killed by SIGKILL"),
        (Cause(CauseKind.PROCESS_EXIT, signal=200), "killed by signal 200"),
        (Cause(CauseKind.PROCESS_EXIT, signal=6, core_dumped=True), "killed by SIGABRT, core dumped"),
        (
            Cause(CauseKind.PROCESS_EXIT, exit_code=1, text="KeyError: 'x'"),
            "exited with code 1 (KeyError: 'x')",
        ),
    ],
)
def test_str_of_a_failure_cause_includes_any_exit_code_signal_core_dump_and_error_text(cause, expected_text):
    assert str(cause) == expected_text


@pytest.mark.parametrize("cause_kind", CauseKind)
def test_every_type_of_failure_cause_has_a_printable_description_of_its_own(cause_kind):
    description = str(Cause(cause_kind))
    assert description.strip() and description.isprintable()
    assert description not in [str(Cause(other)) for other in CauseKind if other is not cause_kind]


def test_str_of_a_notice_gives_the_replica_id_failure_cause_and_training_step():
    notice = Notice("b", Incarnation(1, 2), Cause(CauseKind.PROCESS_EXIT, signal=9), 59)
    assert str(notice) == "b: killed by SIGKILL, step 59"


def test_the_left_property_of_a_notice_is_true_for_a_voluntary_exit_and_false_for_a_stall():
    notice = Notice("r0", Incarnation(1, 1), Cause(CauseKind.LEFT), step=3)
    assert notice.left
    assert not notice._replace(cause=Cause(CauseKind.STALLED)).left


@given(JOB_IDS, JOB_IDS, st.binary())
def test_a_jobs_topic_is_a_prefix_of_its_own_notices_but_never_of_another_jobs_notices(
    job_id, other_job_id, payload
):
    notice = notice_topic(other_job_id) + payload
    assert notice.startswith(notice_topic(job_id)) == (job_id == other_job_id)


@given(JOB_IDS, st.binary(min_size=1), st.binary())
def test_a_published_notice_never_starts_with_the_private_topic_of_a_monitor_process(job_id, nonce, payload):
    """Each trainer has a monitor process, which subscribes to its job's topic and to a private topic.

    The private topic is derived from a random nonce, and must not match the notices of any job.
    """
    assert not (notice_topic(job_id) + payload).startswith(listener_topic(nonce))
