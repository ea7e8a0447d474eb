"""The pure parts of the gradient checks, and the recording of a step."""

from __future__ import annotations

from collections import namedtuple
from dataclasses import dataclass
from random import Random
from types import SimpleNamespace

import pytest

torch = pytest.importorskip("torch", reason="PyTorch is not installed")

from procguard.adapters.torch.replicas.data.batch_order import BatchPosition  # noqa: E402
from procguard.adapters.torch.replicas.repeats import rules  # noqa: E402
from procguard.adapters.torch.replicas.repeats.norm_history import NormHistory, Outlier, RepeatBudget  # noqa: E402
from procguard.adapters.torch.replicas.repeats.recording import SMALL_ELEMENTS, Recorder  # noqa: E402
from procguard.adapters.torch.replicas.repeats.rules import Action, Decision, Result  # noqa: E402

SAME, SAME_OUTLIER = Result(0, 0, False), Result(0, 0, True)
OTHER, OTHER_OUTLIER = Result(0.9, 0.9, False), Result(0.9, 0.9, True)
LIKE_THE_SECOND = Result(0, 0.9, False)


@pytest.mark.parametrize(
    ("norms", "expected"),
    [
        ([1, 1, 0.001, 0], None),
        ([2, 2, 0.002, 0], None),  # the loss scale has doubled
        ([1, 1, 0.1, 0], None),  # large for its tensor, but not for the model
        ([1, 1, 0.001, 3], None),  # a parameter's first use
        ([1, 1, 4, 0], "outlier"),
        ([4, 4, 0.004, 0], "outlier"),
        ([1, 1, 0.001, 1e15], "extreme"),
    ],
)
def test_norms_are_compared_with_their_history(norms, expected):
    history, random = NormHistory(), Random(0)
    for _ in range(100):
        history.add([random.uniform(0.9, 1.1) * each for each in (1, 1, 0.001, 0)])
    outlier = history.assess(norms)
    assert (outlier and ("extreme" if outlier.is_extreme else "outlier")) == expected


def test_a_recurring_kind_of_outlier_leaves_the_budget_to_other_kinds():
    history, budget = NormHistory(), RepeatBudget()
    for step in range(1, 1005):
        outlier = history.assess(norms := [1, 1] if step % 20 else [9, 1])
        budget.on_commit(wasted_attempts=bool(outlier and budget.allows(outlier)))
        history.add(norms, outlier)
    assert history.assess([9, 1]).is_familiar and budget.allows(history.assess([1, 9]))


def test_an_unusual_batch_does_not_hide_a_later_error():
    history = NormHistory()
    for step in range(12):
        history.add(norms := [1e5 if step == 9 else 1], history.assess(norms))
    assert history.assess([1e3]).is_extreme and history.assess([1e5]).is_extreme


def test_audits_that_most_replicas_fail_blame_none():
    results = {0: SAME._replace(has_failed_audit=True), 1: LIKE_THE_SECOND}
    assert rules.after_repeat(results, 3, rules.AUDITED) == Decision(Action.COMMIT, is_reproducible=False)


def test_the_rounding_noise_of_a_converged_model_is_no_outlier():
    history = NormHistory()
    for step in range(200):
        history.add([max(0.5**step, 1e-12)])
    assert history.assess([1e-7]) is None and history.assess([1.0]).is_extreme


def test_the_norm_from_before_a_resume_stands_in_only_until_there_is_a_history():
    history = NormHistory()
    assert history.assess([1e9]) is None and history.assess([1e5], 1.0) is None
    assert history.assess([1e9], 1.0).is_unexplained and history.usual is None
    history.add([1e9])  # a repeat has confirmed it
    assert history.assess([2e9], 1.0) is None
    for norms in [[1e9]] * 3 + [[1e9, 1e9]]:  # layers are unfrozen
        history.add(norms)
    assert history.assess([1e9, 1e20], 1.0) is None


def test_constant_outliers_repeat_one_percent_of_the_steps_unless_they_are_extreme():
    budget, repeats = RepeatBudget(), 0
    for step in range(5000):
        repeats += (is_repeated := budget.allows(Outlier(5)))
        assert repeats <= step / 100 and budget.allows(Outlier(1e9, is_extreme=True))
        budget.on_commit(wasted_attempts=is_repeated)
    assert repeats >= 45


@pytest.mark.parametrize(
    ("suspect", "peer", "expected"),
    [
        (SAME, SAME_OUTLIER, Decision(Action.COMMIT)),
        (SAME, OTHER, Decision(Action.COMMIT, (0,))),
        (OTHER_OUTLIER, OTHER, Decision(Action.DISCARD, (0,))),
        (OTHER, OTHER, Decision(Action.REPEAT)),  # the script depends on the replica
        (OTHER_OUTLIER, OTHER._replace(has_grown=True), Decision(Action.REPEAT)),
        (SAME, OTHER_OUTLIER, Decision(Action.REPEAT)),
    ],
)
def test_the_decision_after_a_swap(suspect, peer, expected):
    assert rules.after_swap({0: suspect, 1: peer, 2: SAME}, 0, 1, rules.SIMILAR) == expected


@pytest.mark.parametrize(
    ("results", "attempts", "expected"),
    [
        ([SAME_OUTLIER], 2, Decision(Action.COMMIT)),
        ([OTHER], 2, Decision(Action.REPEAT)),
        ([LIKE_THE_SECOND], 3, Decision(Action.COMMIT, (0,))),
        ([SAME, OTHER], 3, Decision(Action.DISCARD, (1,))),
        ([OTHER, OTHER], 3, Decision(Action.COMMIT, is_reproducible=False)),
        ([OTHER_OUTLIER], 3, Decision(Action.DISCARD)),
    ],
)
def test_the_decision_after_a_repeat_on_the_same_replicas(results, attempts, expected):
    assert rules.after_repeat(dict(enumerate(results)), attempts, rules.SIMILAR) == expected


@dataclass
class Record:
    values: object


def recorded(recorder, batch):
    recorder.record()
    return recorder.read(SimpleNamespace(read=lambda position: batch), BatchPosition(0), is_stream=False)


@pytest.mark.parametrize("kind", [Record, namedtuple("Row", "values")])
def test_a_peer_receives_the_batch_as_it_was_loaded(kind):
    recorder = Recorder(torch.nn.Identity())
    recorded(recorder, kind(torch.ones(2))).values.zero_()
    received, _ = recorder.current.decoded(b"".join(map(bytes, recorder.current.encoded(None).parts())))
    (batch,) = received.batches.values()
    assert type(batch) is kind and batch.values.tolist() == [1, 1]


def test_large_batches_are_copied_only_if_the_script_modifies_them():
    recorder = Recorder(torch.nn.Identity())
    for is_first in (True, False):
        batch = recorded(recorder, torch.ones(SMALL_ELEMENTS + 1)).zero_()
        (kept,) = recorder.current.batches.values()
        assert (kept is batch) == recorder.current.is_modified == is_first
