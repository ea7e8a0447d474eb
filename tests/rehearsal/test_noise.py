"""The verdict on a simulated job, which can be noisy and can lose any part of its state at either fault."""

from __future__ import annotations

import random
from copy import copy

import pytest

from procguard.rehearsal.records import Attempt, Fault, FaultKind, Kind, Output, Reading, Run, Update
from procguard.rehearsal.verdict import Outcome, Verdict

FAULTS = [Fault(FaultKind.KILL, update=9, snapshot=7), Fault(FaultKind.PREEMPTION, update=23, snapshot=23)]
KINDS = {
    "model": Kind.WEIGHTS,
    "average": Kind.WEIGHTS,
    "statistics": Kind.BUFFERS,
    "optimizer": Kind.OPTIMIZER,
    "rng": Kind.GLOBAL_RNG,
    "center": Kind.TENSOR,
    "running": Kind.PLAIN,
    "index": Kind.PLAIN,
    "seen": Kind.PLAIN,
    "best": Kind.PLAIN,
}
at_each_fault = pytest.mark.parametrize("fault", [1, 2], ids=["kill", "preemption"])


class Simulation:
    """Produces the traces of a job of 40 updates. Its variables are integers."""

    def __init__(self, *, is_noisy=True, gradient=lambda state: 1):
        self.random = random.Random(0)
        self.is_noisy = is_noisy
        self.gradient = gradient
        self.saved = {0: dict.fromkeys(KINDS, 0)}
        self.references = [Run([self.attempt(0, first=0, last=40)]) for _ in range(2)]

    def read(self, state):
        described = {f"`{name}` (train.py)": f"{KINDS[name].value}{state[name]}" for name in KINDS}
        return described | {"`clock` (train.py)": str(self.random.random())}

    def attempt(self, faults, *, first, last, changes=()):
        state = self.saved[first] | dict(changes)
        attempt = Attempt(0, faults, readings=[Reading(0, self.read(state))])
        for count, number in enumerate(range(first + 1, last + 1)):
            attempt.readings.append(Reading(count, self.read(state), is_forward=True))
            result = self.random.randrange(1, 10**9) if self.is_noisy else self.gradient(state)
            state["statistics"] += result
            state["running"] += result
            state["rng"] += 1
            update = Update(state["model"], state["model"] + result, batch=number, rates=1, number=number)
            update.variables = self.read(state)
            update.gradients = [self.gradient(state) + result / 10**14]
            attempt.updates.append(update)
            for name in ("model", "average", "optimizer", "center"):
                state[name] += result
            state["seen"] += 1
            state["index"] = (state["index"] + 1) % 10
            if number == 5:
                state["best"] = result
            self.saved[number] = dict(state)
            attempt.readings.append(Reading(count + 1, self.read(state)))
        return attempt

    def run(self, fault=1, **changes):
        """Return a run in which the resume after that many faults changes some variables."""
        attempts = [
            self.attempt(count, first=first, last=last, changes=changes if count == fault else {})
            for count, (first, last) in enumerate([(0, 9), (7, 23), (23, 40)])
        ]
        return Run(attempts, faults=2)

    def judge(self, run):
        verdict = Verdict(self.references, run, FAULTS, auto_prepare=False)
        return verdict.outcome, "\n".join(f"{heading}: {text}" for heading, text in verdict.lines)


def test_a_correct_noisy_job_matches_and_claims_only_what_was_compared():
    job = Simulation()
    outcome, output = job.judge(job.run())
    assert outcome is Outcome.MATCHES, output
    assert "across the faults: weights, buffers, optimizer state, RNG state, variables" in output
    assert "vary in each process: `clock`" in output
    assert "no update" not in output and "deterministic" not in output


@at_each_fault
@pytest.mark.parametrize("value", [0, -5], ids=["initial", "other"])
@pytest.mark.parametrize("name", ["average", "statistics", "optimizer", "rng"])
def test_lost_training_state_is_a_difference_at_its_fault(name, value, fault):
    job = Simulation()
    outcome, output = job.judge(job.run(fault, **{name: value}))
    assert outcome is Outcome.DIFFERS and output.split("`")[1] == name, output
    assert f"{FAULTS[fault - 1].kind.value}: the training state differs" in output


@at_each_fault
@pytest.mark.parametrize("name", ["running", "index", "seen", "best", "center"])
def test_only_lost_bookkeeping_is_excused_despite_noise(name, fault):
    job = Simulation()
    outcome, output = job.judge(job.run(fault, **{name: 0}))
    assert outcome is (Outcome.MATCHES if name in ("running", "index") else Outcome.INCONCLUSIVE), output
    assert output.split("`")[1] == name


@at_each_fault
@pytest.mark.parametrize("is_noisy", [False, True])
def test_a_late_effect_of_any_fault_is_a_difference(is_noisy, fault):
    job = Simulation(is_noisy=is_noisy, gradient=lambda state: 2 if state["seen"] > 34 else 1)
    outcome, output = job.judge(job.run(fault, seen=0))
    assert outcome is Outcome.DIFFERS and "update 36 differs" in output and "`seen`" in output, output


def test_a_checkpoint_that_only_a_resume_loads_into_a_variable_is_not_lost_state():
    job = Simulation()
    run = job.run()
    for attempt in run.attempts[1:]:
        for record in [*attempt.readings, *attempt.updates]:
            record.variables["`loaded` (train.py)"] = f"{Kind.TENSOR.value}{attempt.faults}"
    # As after a kill, the earlier process has already made the update that the resume repeats.
    run.attempts[1].updates.append(copy(run.attempts[2].updates[0]))
    repeated = run.attempts[1].updates[-1]
    repeated.variables = repeated.variables | {"`loaded` (train.py)": f"{Kind.TENSOR.value}1"}
    outcome, output = job.judge(run)
    assert outcome is Outcome.MATCHES and "`loaded`" not in output, output


def test_bookkeeping_that_changes_the_gradients_is_not_excused():
    job = Simulation(gradient=lambda state: 1 + state["index"])
    outcome, output = job.judge(job.run(index=0))
    assert outcome is Outcome.INCONCLUSIVE and "`index`" in output, output


def test_noisy_buffers_without_a_reading_before_the_forward_pass_are_inconclusive():
    job = Simulation()
    run = job.run()
    run.attempts[1].readings.clear()
    outcome, output = job.judge(run)
    assert outcome is Outcome.INCONCLUSIVE and "`statistics` (train.py) could not be compared" in output


@pytest.mark.parametrize(("lost", "expected"), [({"best": 0}, Outcome.DIFFERS), ({}, Outcome.INCONCLUSIVE)])
def test_a_replaced_best_model_is_found_despite_noise(lost, expected):
    job = Simulation()
    run = job.run(**lost)
    for index, finished in enumerate([*job.references, run]):
        finished.outputs["best.pt"] = Output({"weight": f"#{index}"}, has_tensors=True)
        finished.written_at["best.pt"] = 30 if finished is run else 5
    outcome, output = job.judge(run)
    assert outcome is expected and "after update 30 instead of 5" in output, output


@pytest.mark.parametrize(
    ("first", "second", "expected", "text"),
    [
        ({"0": "q", "1": "v"}, {"0": "v", "1": "q"}, Outcome.MATCHES, "in another order"),
        ({"weight": "#1", "step": "5"}, {"weight": "#1", "step": "2"}, Outcome.MATCHES, "2 instead of 5"),
        ({"weight": "#1"}, {"weight": "#2"}, Outcome.DIFFERS, "differs in weight"),
    ],
)
def test_only_the_tensors_in_files_decide_the_outcome(first, second, expected, text):
    job = Simulation(is_noisy=False)
    run = job.run()
    for finished in [*job.references, run]:
        finished.outputs["file"] = Output(second if finished is run else first, has_tensors="weight" in first)
    outcome, output = job.judge(run)
    assert outcome is expected and text in output, output
