"""The plan, the numbering and the verdict of a rehearsal, for made-up runs."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from procguard.rehearsal.numbering import Numbering, first_resumed
from procguard.rehearsal.plan import UPDATES_MIN, plan_faults
from procguard.rehearsal.records import Attempt, Fault, FaultKind, Run, Update
from procguard.rehearsal.verdict import Outcome, Verdict


def updates(first, last, *, epoch=10, differs_from=99, noise=0):
    def weights(number):
        return number + noise * bool(number) + 1000 * (number >= differs_from)

    return [
        Update(
            weights(number - 1), weights(number), number, 1, number, begins_epoch=(number - 1) % epoch == 0
        )
        for number in range(first, last + 1)
    ]


def judge(before, after, *, noise=0, **facts):
    references = [Run([Attempt(0, 0, updates=updates(1, 20, noise=amount))]) for amount in (0, noise)]
    run = Run([Attempt(0, 0, updates=before), Attempt(0, 1, updates=after)], faults=1, **facts)
    verdict = Verdict(references, run, [Fault(FaultKind.KILL, 9, 8)], auto_prepare=False)
    return verdict.outcome, " ".join(text for _, text in verdict.lines)


@pytest.mark.parametrize("epoch", [1, 2, 3, 7, 20, 1000])
def test_every_fault_leaves_an_update_to_compare(epoch):
    for total in range(UPDATES_MIN, 90):
        faults = plan_faults(updates(1, total, epoch=epoch))
        numbers = [fault.update for fault in faults]
        assert numbers == sorted(numbers) and numbers[0] > 2 and numbers[-1] < total


def test_three_epochs_get_one_kind_of_fault_each():
    kill, end, start, preemption = plan_faults(updates(1, 60, epoch=20))
    assert (kill.epoch, end.epoch, preemption.epoch) == (1, 2, 3)
    assert (end.snapshot, start.snapshot) == (39, 40)


@pytest.mark.parametrize("numbers", [[1, 2, 3], [7, 8, 9, 10, 11], [10, 11], [1, 2, 8, 9, 10]])
def test_an_update_is_numbered_by_its_weights(numbers):
    numbering = Numbering(updates(1, 9), [])
    repeated = [replace(updates(number, number)[0], number=0) for number in numbers]
    for update in repeated:
        numbering.assign(update)
    assert [update.number for update in repeated] == numbers
    assert first_resumed(repeated).number == (8 if numbers[:3] == [1, 2, 8] else numbers[0])


@pytest.mark.parametrize(
    ("after", "facts", "outcome", "text"),
    [
        (updates(8, 20), {}, Outcome.MATCHES, "no update differs after the resume from step 7"),
        (updates(8, 20, differs_from=17), {}, Outcome.DIFFERS, "update 17 differs"),
        (updates(8, 28), {}, Outcome.DIFFERS, "28 updates instead of 20"),
        (updates(8, 20), {"exit_code": 1}, Outcome.DIFFERS, "exited with 1"),
        (updates(1, 20), {}, Outcome.INCONCLUSIVE, "started over"),
        ([Update(77, 78, number=10, is_lost=True)], {}, Outcome.DIFFERS, "weights that it had at no update"),
        (updates(8, 20, differs_from=9), {"noise": 100}, Outcome.INCONCLUSIVE, "could not be compared"),
        (updates(8, 28), {"noise": 100}, Outcome.DIFFERS, "28 updates instead of 20"),
    ],
)
def test_the_outcome_follows_from_the_first_difference(after, facts, outcome, text):
    actual, output = judge(updates(1, 9), after, **facts)
    assert actual is outcome and text in output, output


def test_harm_without_a_failure_is_a_difference():
    outcome, output = judge(updates(1, 9, differs_from=2), updates(8, 20, differs_from=2))
    assert outcome is Outcome.DIFFERS and "update 2 differs, before any fault" in output


@pytest.mark.parametrize("differs_from", [10, 17, 26, 99])
def test_the_updates_after_every_fault_are_compared(differs_from):
    spans = (1, 9), (8, 15), (14, 23), (22, 30)
    attempts = [
        Attempt(0, faults, updates=updates(*span, differs_from=differs_from))
        for faults, span in enumerate(spans)
    ]
    references = [Run([Attempt(0, 0, updates=updates(1, 30))])] * 2
    faults = [Fault(FaultKind.KILL, last, last - 1) for _, last in spans[:-1]]
    verdict = Verdict(references, Run(attempts, faults=3), faults, auto_prepare=False)
    output = " ".join(text for _, text in verdict.lines)
    if differs_from > 30:
        assert verdict.outcome is Outcome.MATCHES, output
    else:
        assert verdict.outcome is Outcome.DIFFERS and f"update {differs_from} differs" in output, output
