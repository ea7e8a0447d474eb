"""When replicas compare state checksums after a heal, and which replicas must heal after a mismatch.

To heal is to load the state of an up-to-date replica.
"""

from __future__ import annotations

from procguard.client.step.heal_check import HealCheck
from procguard.client.step.heal_plan import recovery_plan
from procguard.wire.divergence import StateChecksum, append_checksum, divergence_among
from tests.client.fakes import participant, quorum


def with_digest(name, digest, healed_at, step=10):
    return participant(name, step=step, data=append_checksum(b"", StateChecksum(True, (digest,), healed_at)))


def comparisons(name, members, is_loaded=False):
    """Return the steps at which replica ``name`` compares checksums, mapped to the step of its last heal.

    The quorum of ``members`` forms at step 10, in a job with 20 steps per data epoch.
    """
    step, formed = 10, quorum(1, *members)
    check, plan = HealCheck(lambda: step // 20), recovery_plan(formed, name, 0, True)
    if is_loaded:
        check.state_loaded()
        assert check.comparison(step) == (True, 10)
    check.observe(formed, plan, has_healed=plan.is_behind)
    found = {}
    for step in range(11, 70):
        if comparison := check.comparison(step):
            found[step] = comparison.healed_at
    return found


def test_all_replicas_compare_checksums_for_two_steps_after_a_heal_and_at_the_next_data_epoch():
    members = [participant("a", step=10), participant("b")]
    assert comparisons("a", members) == dict.fromkeys([11, 12, 20, 21], 0)
    assert comparisons("b", members) == dict.fromkeys([11, 12, 20, 21], 10)


def test_all_replicas_compare_checksums_after_one_of_them_resumes_from_a_checkpoint():
    members = [participant("a", step=10), with_digest("b", 1, healed_at=10)]
    assert (
        comparisons("a", members).keys()
        == comparisons("b", members, is_loaded=True).keys()
        == {11, 12, 20, 21}
    )
    assert not comparisons("a", [participant("a", step=10), participant("b", step=10)])


def test_after_a_checksum_mismatch_the_healed_replicas_must_heal_again_even_if_in_the_majority():
    members = [with_digest("a", 1, 8), with_digest("b", 1, 8), with_digest("c", 2, 0)]
    assert divergence_among(members).healing == ("a", "b")
    assert divergence_among(members[1:]).healing == ("b",)


def test_the_minority_must_heal_if_replicas_that_never_healed_have_different_checksums():
    assert divergence_among(
        [with_digest("a", 2, 0), with_digest("b", 1, 0), with_digest("c", 1, 8)]
    ).healing == ("a",)
