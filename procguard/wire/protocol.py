"""The messages to and from the lighthouse (the quorum server), and the type code (*kind*) of each."""

from __future__ import annotations

from procguard.wire.check_messages import CheckAnswer, CheckReport
from procguard.wire.diagnosis_messages import Abort, Diagnose, Diagnosis, Vitals
from procguard.wire.feed_messages import FeedAnswer, FeedRequest
from procguard.wire.messages import (
    Ack,
    AnswerWanted,
    Beacon,
    Blocked,
    Drain,
    Excluded,
    Heartbeat,
    Hello,
    HelloWanted,
    Kill,
    Leave,
    LookedUp,
    Lookup,
    NoticeBatch,
    Obituary,
    OperatorAnswer,
    QuorumFormed,
    QuorumRequest,
    QuorumWaiting,
    Rejected,
    Rejoin,
    Resync,
    Welcome,
)
from procguard.wire.node_list_messages import LeaseUpdate, NodeListAnswer, NodeListRequest
from procguard.wire.outcome_messages import LaunchReport, LaunchStatus
from procguard.wire.rendezvous_messages import NodeReport, RoundFormed, RunStatus, StoreAnswer, StoreRequest
from procguard.wire.snapshot_messages import Snapshot, SnapshotRequest

PROTOCOL_VERSION = 1

# These come from any client, including launchers and operators. The lighthouse also passes a ``Drain`` on to
# the member that must stop.
FromMember = (
    Hello
    | Heartbeat
    | QuorumRequest
    | Leave
    | Obituary
    | Resync
    | SnapshotRequest
    | Lookup
    | AnswerWanted
    | Kill
    | Drain
    | NodeReport
    | StoreRequest
    | Diagnosis
    | Vitals
    | Blocked
    | LaunchReport
    | NodeListRequest
    | LeaseUpdate
    | CheckReport
    | FeedRequest
)
FromLighthouse = (
    Welcome
    | Rejected
    | Rejoin
    | HelloWanted
    | QuorumFormed
    | QuorumWaiting
    | Excluded
    | Ack
    | Snapshot
    | NoticeBatch
    | Beacon
    | LookedUp
    | OperatorAnswer
    | RunStatus
    | RoundFormed
    | StoreAnswer
    | Diagnose
    | Abort
    | LaunchStatus
    | NodeListAnswer
    | CheckAnswer
    | FeedAnswer
)
Message = FromMember | FromLighthouse

KINDS: dict[int, type[Message]] = {
    1: Hello,
    2: Heartbeat,
    3: QuorumRequest,
    4: Leave,
    5: Obituary,
    6: Resync,
    7: SnapshotRequest,
    8: Lookup,
    9: AnswerWanted,
    10: Kill,
    11: NodeReport,
    12: StoreRequest,
    13: Drain,
    14: Diagnosis,
    15: Vitals,
    16: Blocked,
    17: LaunchReport,
    18: NodeListRequest,
    19: LeaseUpdate,
    20: CheckReport,
    21: FeedRequest,
    32: Welcome,
    33: Rejected,
    34: Rejoin,
    35: HelloWanted,
    36: QuorumFormed,
    37: QuorumWaiting,
    38: Excluded,
    39: Ack,
    40: Snapshot,
    41: NoticeBatch,
    42: Beacon,
    43: LookedUp,
    44: OperatorAnswer,
    45: RunStatus,
    46: RoundFormed,
    47: StoreAnswer,
    48: Diagnose,
    49: Abort,
    50: LaunchStatus,
    51: NodeListAnswer,
    52: CheckAnswer,
    53: FeedAnswer,
}  # fmt: skip
"""A kind number is never reused for another message within a protocol version."""

KIND_OF: dict[type[Message], int] = {message: kind for kind, message in KINDS.items()}
