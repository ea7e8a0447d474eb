"""The verdict on a simulated job, which can be noisy and can lose any part of its state at either fault."""

from __future__ import annotations

import random
from copy import copy

import pytest
from msgspec.structs import replace

from procguard.rehearsal.records import Attempt, Fault, FaultKind, Kind, Output, Reading, Run, Update
from procguard.rehearsal.verdict import NAMES_MAX, SEEDS, Outcome, Verdict
from tests.rehearsal.test_verdict import output_of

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

    def judge(self, run, *, auto_prepare=False):
        references = self.references if self.is_noisy else self.references[:1]
        verdict = Verdict(references, run, FAULTS, auto_prepare=auto_prepare)
        return verdict.outcome, output_of(verdict)

    def save_models(self, run, *, weight=1.0, noise=1e-5):
        for finished, value in zip([*self.references, run], [1 - noise, 1 + noise, weight], strict=True):
            finished.outputs["last.pt"] = Output({"w": f"#{value}"}, has_tensors=True, samples={"w": [value]})

    def add_variable(self, run, label, value_after):
        """Add an unsaved variable, whose value depends on the number of updates that its process has made."""
        for finished in [*self.references, run]:
            for attempt in finished.attempts:
                for count, update in enumerate(attempt.updates):
                    update.variables[label] = value_after(count)


def test_a_correct_noisy_job_matches_and_claims_only_what_was_compared():
    job = Simulation()
    outcome, output = job.judge(job.run())
    assert outcome is Outcome.MATCHES, output
    assert "across the faults: weights, buffers, optimizer state, RNG state, variables" in output
    assert "vary in each process: `clock`" in output
    assert "no update" not in output and "deterministic" not in output and SEEDS not in output


@at_each_fault
@pytest.mark.parametrize("value", [0, -5], ids=["initial", "other"])
@pytest.mark.parametrize("name", ["average", "statistics", "optimizer", "rng"])
def test_lost_training_state_is_a_difference_at_its_fault(name, value, fault):
    job = Simulation()
    outcome, output = job.judge(job.run(fault, **{name: value}))
    assert outcome is Outcome.DIFFERS and output.split("`")[1] == name, output
    assert f"{FAULTS[fault - 1].kind.value}: the training state differs" in output
    assert "files:" not in output and "across the faults" not in output


@at_each_fault
@pytest.mark.parametrize("name", ["running", "index", "seen", "best", "center"])
def test_only_lost_bookkeeping_is_excused_despite_noise(name, fault):
    job = Simulation()
    outcome, output = job.judge(job.run(fault, **{name: 0}))
    assert outcome is (Outcome.MATCHES if name in ("running", "index") else Outcome.INCONCLUSIVE), output
    assert output.split("`")[1] == name and output.count(f"`{name}`") == 1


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


@pytest.mark.parametrize(
    ("lost", "model", "expected"),
    [
        ("seen", {}, Outcome.MATCHES),
        ("best", {}, Outcome.INCONCLUSIVE),
        ("center", {}, Outcome.INCONCLUSIVE),
        ("seen", {"weight": 1.005}, Outcome.INCONCLUSIVE),
        ("seen", {"weight": 1.25}, Outcome.DIFFERS),
        ("running", {"weight": 1.25}, Outcome.INCONCLUSIVE),
        ("running", {"weight": 1.25, "noise": 0.1}, Outcome.MATCHES),
    ],
)
def test_the_values_in_a_noisy_model_file_show_whether_a_lost_variable_matters(lost, model, expected):
    job = Simulation()
    run = job.run(**{lost: 0})
    job.save_models(run, **model)
    outcome, output = job.judge(run)
    assert outcome is expected and output.split("`")[1] == lost, output
    assert ("w in last.pt differs by 20%" in output) == (model == {"weight": 1.25})


@pytest.mark.parametrize(("steps", "expected"), [([7], Outcome.MATCHES), ([7, 8], Outcome.INCONCLUSIVE)])
def test_a_small_change_of_the_gradients_counts_only_if_it_recurs(steps, expected):
    job = Simulation()
    run = job.run(running=0)
    for step in steps:
        repeated = run.attempts[1].updates[step - 7]
        repeated.before = run.attempts[0].updates[step].before
        repeated.gradients = [1.02]
    job.save_models(run, weight=1.05)  # a flipped activation reaches the file too
    outcome, output = job.judge(run)
    assert outcome is expected and "1.96%" in output, output


@pytest.mark.parametrize("field", ["rates", "gradients"])
def test_bookkeeping_is_not_excused_if_its_effect_could_not_have_been_seen(field):
    job = Simulation()
    run = job.run(running=0)
    if field == "rates":
        job.references[1].attempts[0].updates[30].rates = 2
    else:
        run.attempts[1].updates[0].gradients = []
    assert job.judge(run)[0] is Outcome.INCONCLUSIVE


@pytest.mark.parametrize("is_cache", [False, True])
def test_a_tensor_that_is_created_again_is_excused_only_if_it_gets_the_same_values(is_cache):
    job = Simulation()
    run = job.run()
    job.save_models(run)
    if is_cache:
        job.add_variable(run, "`lazy` (train.py)", lambda count: f"{Kind.TENSOR.value}{count > 0}")
    else:
        job.add_variable(run, "`lazy` (train.py)", lambda count: f"length {min(count, 1)}")
        job.add_variable(
            run, "`lazy[0]` (train.py)", lambda count: f"{Kind.TENSOR.value}{count}" if count else ""
        )
    outcome, output = job.judge(run)
    assert outcome is (Outcome.MATCHES if is_cache else Outcome.INCONCLUSIVE) and "`lazy`" in output


@pytest.mark.parametrize("lost", ["best", "running"])
@pytest.mark.parametrize("decision", ["first rate", "later rate", "early stop"])
def test_a_decision_that_noise_can_tip_differs_only_if_lost_state_explains_it(decision, lost):
    job = Simulation()
    run = job.run(**{lost: 0})
    is_after_loss = decision != "first rate"
    if decision == "early stop":
        run.attempts[2].updates.pop()
    else:
        run.attempts[2 if is_after_loss else 0].updates[-1].rates = 2
    outcome, output = job.judge(run)
    assert outcome is (Outcome.DIFFERS if lost == "best" and is_after_loss else Outcome.INCONCLUSIVE)
    assert (f"`{lost}`" in output) == is_after_loss


@pytest.mark.parametrize(
    ("is_seeded", "attempt", "update", "expected"),
    [
        (True, 0, 1, Outcome.DIFFERS),
        (True, 1, 1, Outcome.DIFFERS),
        (False, 1, 1, Outcome.INCONCLUSIVE),
        (False, 1, 0, Outcome.MATCHES),  # a prefetcher may have loaded another batch last
    ],
)
def test_another_batch_is_found_despite_noise(is_seeded, attempt, update, expected):
    job = Simulation()
    run = job.run(running=0)
    run.attempts[attempt].updates[update].batch = -1
    if not is_seeded:
        job.references[1].attempts[0].updates[0].batch = -2
    outcome, output = job.judge(run)
    assert outcome is expected and ("`running`" in output) == bool(attempt), output


@pytest.mark.parametrize(
    ("fault", "changes", "job_kind", "expected"),
    [
        (1, {"model": -1}, "exact", Outcome.DIFFERS),
        (1, {}, "noisy", Outcome.DIFFERS),
        (1, {}, "unseeded", Outcome.INCONCLUSIVE),
        (1, {}, "clips its weights", Outcome.INCONCLUSIVE),
        (2, {}, "exact", Outcome.DIFFERS),
        (2, {}, "noisy", Outcome.MATCHES),
        (2, {"model": -1}, "unseeded", Outcome.INCONCLUSIVE),
    ],
)
def test_a_resume_with_unknown_weights_differs_if_all_earlier_ones_are_known(
    fault, changes, job_kind, expected
):
    job = Simulation(is_noisy=job_kind != "exact")
    run = job.run(fault, **changes)
    run.attempts[fault].updates[0].is_lost = True
    if job_kind == "unseeded":
        job.references[1].attempts[0].updates[0].before = -1
    if job_kind == "clips its weights":
        for update in job.references[0].attempts[0].updates:
            update.after = -1
    outcome, output = job.judge(run)
    assert outcome is expected and ("files:" in output) == (expected is Outcome.MATCHES), output
    assert (SEEDS in output) == (job_kind == "unseeded")


@pytest.mark.parametrize(
    ("changes", "is_named"),
    [({"seen": 0}, True), ({"seen": 2}, False), ({"index": 0}, False), ({"rng": 0}, True)],
)
def test_an_exact_match_names_what_has_started_over_unlike_in_the_reference(changes, is_named):
    job = Simulation(is_noisy=False)
    outcome, output = job.judge(job.run(**changes))
    assert outcome is Outcome.MATCHES and ("`" in output) == is_named, output


@pytest.mark.parametrize(
    ("auto_prepare", "snapshot_bytes", "place"),
    [(True, 1, "callback"), (False, 1, "Checkpointer"), (False, 0, "script's checkpoints")],
)
def test_many_lost_variables_are_abridged_and_the_advice_fits_the_job(auto_prepare, snapshot_bytes, place):
    job = Simulation()
    run = job.run()
    run.attempts[0].updates[0].snapshot_bytes = snapshot_bytes
    for number in range(3 * NAMES_MAX):
        job.add_variable(run, f"`count{number}` (train.py)", str)
    _, output = job.judge(run, auto_prepare=auto_prepare)
    assert output.count("`count") == 2 * NAMES_MAX and place in output, output


@pytest.mark.parametrize(
    ("library", "expected"), [("PyTorch", Outcome.MATCHES), ("NumPy", Outcome.INCONCLUSIVE)]
)
def test_a_rarely_used_generator_is_excused_only_if_a_loader_may_be_its_only_user(library, expected):
    job = Simulation()
    run = job.run()
    job.add_variable(run, f"{library}'s RNG state", lambda count: f"{Kind.GLOBAL_RNG.value}{count // 10}")
    outcome, output = job.judge(run)
    assert outcome is expected and library in output, output


@pytest.mark.parametrize("is_model", [False, True])
def test_a_file_with_other_bytes_in_each_run_is_not_called_equal_and_excuses_no_lost_state(is_model):
    job = Simulation(is_noisy=False)
    run = job.run(center=0)
    for index, finished in enumerate([*job.references, run]):
        finished.outputs["stamped"] = Output({"its bytes": f"#{index}"}, has_tensors=is_model)
    verdict = Verdict(job.references, run, FAULTS, auto_prepare=False)
    assert verdict.outcome is (Outcome.INCONCLUSIVE if is_model else Outcome.MATCHES)
    assert "`center`" in output_of(verdict) and "Equal" not in output_of(verdict)


@pytest.mark.parametrize("first", [{"optimizer": 0}, {"after": 0}, {"is_lost": True}, {"rates": 2}])
def test_a_difference_is_not_blamed_on_what_only_a_later_resume_loses(first):
    job = Simulation(is_noisy="rates" in first)
    run = job.run(best=0, **first)
    if "optimizer" not in first:
        run.attempts[1].updates[0] = replace(run.attempts[1].updates[0], **first)
    run.attempts[2] = job.attempt(2, first=23, last=40, changes={"seen": 0})
    outcome, output = job.judge(run)
    assert outcome is Outcome.DIFFERS and "`best`" in output and "`seen`" not in output, output


@pytest.mark.parametrize("is_noisy", [False, True])
def test_a_sum_is_shown_with_the_value_that_it_had_before_the_repeated_step(is_noisy):
    job = Simulation(is_noisy=is_noisy, gradient=lambda state: 1 + state["seen"])
    assert "restarted at 0." in job.judge(job.run(running=0))[1]


@pytest.mark.parametrize(
    ("resets", "expected"),
    [({11, 21, 31}, Outcome.MATCHES), ({11, 21}, Outcome.INCONCLUSIVE), (set(), Outcome.INCONCLUSIVE)],
)
def test_a_noisy_number_that_rarely_changes_is_excused_if_each_epoch_resets_it(resets, expected):
    job = Simulation()
    run = job.run()
    label = "`accuracy` (train.py)"
    for finished in [*job.references, run]:
        for attempt in finished.attempts:
            forwards = [reading for reading in attempt.readings if reading.is_forward]
            for forward, update in zip(forwards, attempt.updates, strict=True):
                update.begins_epoch = update.number % 10 == 1
                is_first = update is attempt.updates[0]
                update.variables[label] = str(job.random.random()) if is_first else "100"
                forward.variables[label] = "0" if is_first or update.number in resets else "100"
    outcome, output = job.judge(run)
    assert outcome is expected and "`accuracy`" in output, output


@pytest.mark.parametrize(("scale", "is_remarked"), [("0.081", True), ("0.2501", False)])
def test_a_number_in_a_noisy_model_file_gets_a_remark_if_noise_does_not_explain_it(scale, is_remarked):
    job = Simulation()
    run = job.run(running=0)
    for finished, value in zip([*job.references, run], ["0.25", "0.250001", scale], strict=True):
        finished.outputs["model.pt"] = Output({"weight": f"#{value}", "scale": value}, has_tensors=True)
    outcome, output = job.judge(run)
    assert outcome is Outcome.MATCHES and (f"{scale} instead of 0.25 in scale" in output) == is_remarked


@pytest.mark.parametrize(
    ("changes_until", "weight", "expected"),
    [(2, 1.0, Outcome.MATCHES), (2, 1.005, Outcome.INCONCLUSIVE), (40, 1.0, Outcome.INCONCLUSIVE)],
)
def test_a_rarely_changed_tensor_is_excused_if_the_model_stays_within_the_noise(
    changes_until, weight, expected
):
    job = Simulation()
    run = job.run()
    job.save_models(run, weight=weight)
    label = "`timesteps` (train.py)"
    job.add_variable(run, label, lambda count: f"{Kind.TENSOR.value}{min(count, changes_until)}")
    for attempt in run.attempts[1:]:
        for update in attempt.updates:
            update.variables[label] = f"{Kind.TENSOR.value}0"
    outcome, output = job.judge(run)
    assert outcome is expected and label in output, output


def test_what_a_later_resume_shows_to_be_bookkeeping_does_not_excuse_an_earlier_difference():
    job = Simulation()
    run = job.run(seen=0)
    # The count starts over again at the second resume, and has caught up when the job ends.
    run.attempts[2] = job.attempt(2, first=23, last=40, changes={"seen": 0})
    run.attempts[2].updates[-1].variables["`seen` (train.py)"] = "39"
    run.attempts[1].updates[-1].rates = 2
    outcome, output = job.judge(run)
    assert outcome is Outcome.DIFFERS and "`seen`" in output, output
