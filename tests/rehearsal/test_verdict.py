"""The plan, the numbering and the verdict of a rehearsal, for made-up runs."""

from __future__ import annotations

import re

import pytest
from msgspec.structs import replace

from procguard.rehearsal.numbering import Numbering, first_resumed
from procguard.rehearsal.plan import UPDATES_MIN, plan_faults
from procguard.rehearsal.records import Attempt, Fault, FaultKind, Output, Run, Update
from procguard.rehearsal.verdict import NAMES_MAX, OTHER_BATCH, Outcome, Verdict


def updates(first, last, *, epoch=10, differs_from=99, noise=0):
    def weights(number):
        return number + noise * bool(number) + 1000 * (number >= differs_from)

    return [
        Update(
            weights(number - 1), weights(number), number, 1, number, begins_epoch=(number - 1) % epoch == 0
        )
        for number in range(first, last + 1)
    ]


def output_of(verdict):
    """Return the text of a verdict, after checking that no part of it is missing."""
    output = "\n".join(f"{heading}: {text}" for heading, text in verdict.lines)
    assert "None" not in output and all(text for _, text in verdict.lines), output
    assert verdict.has_differences or verdict.outcome is not Outcome.DIFFERS
    return output


def judge(before, after, *, noise=0, **facts):
    references = [Run([Attempt(0, 0, updates=updates(1, 20, noise=amount))]) for amount in (0, noise)]
    run = Run([Attempt(0, 0, updates=before), Attempt(0, 1, updates=after)], faults=1, **facts)
    verdict = Verdict(references, run, [Fault(FaultKind.KILL, 9, 8)], auto_prepare=False)
    return verdict.outcome, output_of(verdict)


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
        (updates(8, 15), {"exit_code": 137}, Outcome.INCONCLUSIVE, "OOM"),
        (updates(8, 20), {"stopped_for": "it hung."}, Outcome.DIFFERS, "it hung."),
        (updates(1, 20), {"noise": 100}, Outcome.INCONCLUSIVE, "from the beginning, with no state"),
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
    assert "Kill" not in output and "files:" not in output, "nothing is compared after a difference"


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
    output = output_of(verdict)
    assert output.count("Kill:") == len(faults)
    assert ("files:" in output) == (differs_from > 30) != verdict.has_differences
    if differs_from > 30:
        assert verdict.outcome is Outcome.MATCHES, output
    else:
        assert verdict.outcome is Outcome.DIFFERS and f"update {differs_from} differs" in output, output


def two_ranks(*spans, **facts):
    attempts = [
        Attempt(rank, faults, updates=updates(*span)) for faults, span in enumerate(spans) for rank in (0, 1)
    ]
    return Run(attempts, **{"faults": len(spans) - 1} | facts)


def judge_ranks(run, *references, epoch=0):
    faults = [Fault(FaultKind.KILL, 9, 8, epoch), Fault(FaultKind.PREEMPTION, 15, 15, epoch)]
    verdict = Verdict(references or [two_ranks((1, 20))], run, faults, auto_prepare=False)
    return verdict, output_of(verdict)


@pytest.mark.parametrize("cause", [{}, {"batch": 0}, {"rates": 0}])
def test_a_difference_names_its_rank_and_its_cause(cause):
    run = two_ranks((1, 9), (8, 20))
    run.attempts[-1].updates[2] = replace(run.attempts[-1].updates[2], after=0, **cause)
    verdict, output = judge_ranks(run)
    assert verdict.outcome is Outcome.DIFFERS and "update 10 differs on rank 1" in output
    assert ("another batch" in output) == (OTHER_BATCH in output) == ("batch" in cause)
    assert ("learning rate" in output) == ("rates" in cause)


def test_a_job_that_does_not_train_after_its_fault_is_too_short():
    run = two_ranks((1, 9), faults=1)
    del run.attempts[0]
    verdict, output = judge_ranks(run)
    assert verdict.outcome is Outcome.DIFFERS and " 0 updates instead of 20" in output
    assert "no update differs" not in output and "files:" not in output


def test_a_job_of_varying_length_is_inconclusive_unless_it_differs():
    references = two_ranks((1, 20)), two_ranks((1, 22))
    for exit_code, outcome in [(0, Outcome.INCONCLUSIVE), (1, Outcome.DIFFERS)]:
        verdict, output = judge_ranks(two_ranks((1, 9), (8, 21), exit_code=exit_code), *references)
        assert verdict.outcome is outcome and ("files:" in output) == (not exit_code)


@pytest.mark.parametrize("epoch", [0, 7])
def test_the_summary_has_the_injected_faults_and_each_ranks_largest_snapshot(epoch):
    run = two_ranks((1, 9), (8, 20))
    for attempt, kib, pause_s in zip(run.attempts, [30, 10, 20, 40], [1, 3, 3, 50], strict=True):
        attempt.updates[0].snapshot_bytes = kib << 10
        attempt.updates[0].pause_s = pause_s
        attempt.is_warm = attempt.faults > 0
    verdict, output = judge_ranks(run, epoch=epoch)
    assert re.findall(r"\d+", dict(verdict.lines)["Covered"]) == (["7", "1"] if epoch else ["1"])
    assert "a kill" in output and "preemption" not in output and "70 KiB" in output and "3.0 s" in output
    assert ("No end of an epoch" in output) == (not epoch)
    assert judge_ranks(two_ranks((1, 20)))[0].outcome is Outcome.INCONCLUSIVE


def test_a_rank_without_snapshots_adds_nothing_to_their_size():
    run = two_ranks((1, 9), (8, 20))
    run.attempts[0].updates[0].snapshot_bytes = 500
    verdict, _ = judge_ranks(run)
    assert dict(verdict.lines)["Snapshot"].startswith("500 ")


def model(weight="#1", **parts):
    return Output({"weight": weight} | parts, has_tensors=True)


@pytest.mark.parametrize(
    ("first", "second", "actual", "outcome", "claims_equal_tensors"),
    [
        (model(), model(), model(), Outcome.MATCHES, True),
        (model(), model(), model(step="2"), Outcome.MATCHES, True),
        (model(), model(step="1"), model(step="2"), Outcome.MATCHES, True),
        (model(), model("#2"), model("#3"), Outcome.MATCHES, False),
        (model(), model(), None, Outcome.DIFFERS, False),
        (model(), None, None, Outcome.INCONCLUSIVE, False),
        (None, None, model(), Outcome.MATCHES, False),
        (Output({"loss": "1"}), Output({"loss": "1"}), Output({"loss": "2"}), Outcome.MATCHES, False),
    ],
)
def test_each_file_is_listed_and_only_compared_tensors_are_called_equal(
    first, second, actual, outcome, claims_equal_tensors
):
    runs = two_ranks((1, 9), (8, 20)), two_ranks((1, 20)), two_ranks((1, 20))
    for run, content in zip(runs, [actual, first, second], strict=True):
        run.outputs = {f"file-{number}": content for number in range(NAMES_MAX + 1) if content}
    verdict, output = judge_ranks(*runs)
    assert verdict.outcome is outcome and ("none differs" in output) == claims_equal_tensors
    assert output.count("file-") == NAMES_MAX and "noise" not in output
    assert verdict.has_differences == (first is not None and first == second != actual)
