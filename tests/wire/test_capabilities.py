"""Enum values in messages stay decodable for peers that run an older release.

Each peer announces a capability level, a version number that starts at 0 (the release at commit 25e89d7). An
enum value that is newer than the peer's level is replaced with an older fallback value before it is sent.
"""

from __future__ import annotations

from enum import EnumMeta
from typing import get_args, get_type_hints

from procguard.wire import capabilities
from procguard.wire.capabilities import AddedValue, downgrade
from procguard.wire.guard_messages import GUARD_KINDS
from procguard.wire.messages import CAPABILITY_LEVEL, Cause, CauseKind
from procguard.wire.protocol import KINDS

LEVEL_0_MAXIMUM = {
    "CauseKind": 9,
    "Phase": 5,
    "StopScope": 2,
    "Rejection": 5,
    "Reason": 6,
    "OperatorResult": 2,
    "RunEnd": 2,
    "Finish": 2,
    "StoreOperation": 2,
    "RoundReason": 4,
    "MemberState": 3,
}
"""The highest value of each enum in release 25e89d7. Do not raise these: extend ``ADDED_VALUES``."""
ONLY_IN_LATER_FIELDS = {
    "AccountState": 7,
    "CancelKind": 6,
    "CheckDecision": 2,
    "EventCause": 5,
    "EventKind": 12,
    "HealthState": 5,
    "HealthIncidentKind": 2,
    "Failure": 4,
    "JobOutcome": 3,
    "LeaveReason": 4,
    "Presence": 3,
    "Standing": 2,
}
"""Enums that release 25e89d7 never decodes, because it skips the fields and messages that contain them."""


def enums_in(hint):
    if isinstance(hint, EnumMeta):
        return {hint}
    children = get_type_hints(hint).values() if hasattr(hint, "_fields") else get_args(hint)
    return {enum for child in children for enum in enums_in(child)}


def wire_enums():
    return {enum for kind in (KINDS | GUARD_KINDS).values() for enum in enums_in(kind)}


def test_no_enum_value_sent_to_a_level_0_peer_exceeds_the_highest_value_it_can_decode():
    maximum = {enum.__name__: max(downgrade(tuple(enum), 0)) for enum in wire_enums()}
    assert maximum == LEVEL_0_MAXIMUM | ONLY_IN_LATER_FIELDS


def test_a_peer_at_the_current_level_receives_every_enum_value_unchanged():
    """This catches a new enum value that was added without incrementing the current capability level."""
    values = tuple(value for enum in wire_enums() for value in enum)
    assert downgrade(values, CAPABILITY_LEVEL) == values


def test_an_enum_value_falls_back_repeatedly_until_it_is_old_enough_for_the_peer(monkeypatch):
    """A plain integer field that happens to equal the enum value is left unchanged."""
    kinds = CauseKind.PROCESS_EXIT, CauseKind.STALLED, CauseKind.OPERATOR
    added = [AddedValue(kinds[level], level, kinds[level - 1]) for level in (1, 2)]
    monkeypatch.setattr(capabilities, "ADDED_VALUES", added)
    for level, kind in enumerate(kinds):
        assert downgrade((Cause(CauseKind.OPERATOR, signal=9),), level) == (Cause(kind, signal=9),)
