"""Judges a job's exit, console and weights."""

from __future__ import annotations

import math
import re
from pathlib import Path

import procguard
from benchmarks.gpu import timeline
from tests.gpu.outcome import TIMED_OUT
from tests.gpu.session import ERRORS

REPLICA_TOLERANCE = 1e-3
"""The share of the weights' change during training by which replicas may differ from the reference."""
QUOTED_CHARS = 300
FALSE_ALARMS = r"differs from the first attempt|retried cold|The job is unprotected|cannot be restored"
PINNING_WARNING = r"could not pin"
ERROR_LINE = re.compile(r"^.*\b\w*(Error|Exception)\b: .*$", re.MULTILINE)


def check_job(scenario, outcome, reference, session, findings):
    problems = findings.problems
    problems += internal_errors(outcome)
    if scenario.fault and not outcome.events_of(timeline.FAULT):
        problems.append("the fault was never injected")
    has_failed = TIMED_OUT not in outcome.codes and 0 not in outcome.codes
    if scenario.must_fail:
        if not has_failed:
            problems.append(f"the job should fail, but {describe_end(outcome)}")
    elif has_failed and scenario.may_fail and is_diagnosed(outcome, scenario.may_fail):
        findings.facts.append("the job stopped, and named the error")
    elif set(outcome.codes) != {0}:
        problems.append(describe_end(outcome))
        return
    problems += console_problems(scenario, outcome, session)
    problems += diagnosis_problems(scenario, outcome)
    if not has_failed and not scenario.is_rehearsal:
        check_results(scenario, outcome, reference, findings)


def internal_errors(outcome):
    for path in (outcome.directory / ERRORS).iterdir():
        yield f"internal error: {path.read_text(errors='replace').strip()[-QUOTED_CHARS:]}"


def describe_end(outcome):
    """Describe how far a job came, with the first and the last error and the end of its console."""
    steps = outcome.events_of(timeline.STEP)
    errors = [match[0] for match in ERROR_LINE.finditer(outcome.console)]
    lines = dict.fromkeys([*errors[:1], *errors[-1:], *outcome.console.strip().splitlines()[-3:]])
    quoted = "".join(f"\n> {line[:QUOTED_CHARS]}" for line in lines)
    return f"exit {outcome.codes} after step {steps[-1].step if steps else 0}{quoted}"


def line_with(pattern, console):
    found = re.search(rf"^.*(?:{pattern}).*$", console, re.MULTILINE)
    return found and found[0][:QUOTED_CHARS]


def console_problems(scenario, outcome, session):
    for pattern in (scenario.says, "" if session.is_tiny else scenario.says_on_gpu):
        if not re.search(pattern, outcome.console):
            yield f"the console lacks /{pattern}/"
    may_warn = scenario.may_differ or scenario.may_fail or scenario.must_fail
    if not may_warn and (line := line_with(FALSE_ALARMS, outcome.console)):
        yield f"the console says: {line}"
    if not scenario.has("pinning-fails") and (line := line_with(PINNING_WARNING, outcome.console)):
        yield f"the console says: {line}"


def is_diagnosed(outcome, error):
    return outcome.launcher_events("diagnosis") and re.search(error, outcome.console)


def diagnosis_problems(scenario, outcome):
    diagnoses = outcome.launcher_events("diagnosis")
    if scenario.blames is not None:
        first = diagnoses[0] if diagnoses else {"ranks": [], "summary": "there is no diagnosis"}
        if list(first["ranks"]) != [scenario.blames]:
            yield f"rank {scenario.blames} is not blamed alone: {first['summary'][:QUOTED_CHARS]}"
    if scenario.fault.startswith("assert"):
        product_files = {path.name for path in Path(procguard.__file__).parent.rglob("*.py")}
        for diagnosis in diagnoses:
            if product_files.intersection(re.findall(r"(\w+\.py):\d+", diagnosis["summary"])):
                yield f"the error is placed in ProcGuard: {diagnosis['summary'][:QUOTED_CHARS]}"


def check_results(scenario, outcome, reference, findings):
    results = outcome.results
    if len(results) != scenario.workers:
        findings.problems.append(f"only the workers {sorted(results)} of {scenario.workers} have finished")
        return
    if not all(result.is_finite for result in results.values()):
        findings.problems.append("the weights are not finite")
    if reference is None:
        return
    if set(reference.codes) != {0}:
        findings.problems.append(f"{reference.directory.name}, the reference: {describe_end(reference)}")
    elif scenario.replicas > 1:
        check_replicas(results, reference.results["0.0"], findings)
    else:
        check_world(scenario, outcome, reference, findings)


def check_replicas(results, expected, findings):
    if len({result.weights for result in results.values()}) > 1:
        findings.problems.append("the replicas have different weights")
    distance = max(math.dist(result.changes, expected.changes) for result in results.values())
    share = distance / math.hypot(*expected.changes)
    text = f"the weights differ from torchrun's by {share:.1e} of their change"
    (findings.facts if share <= REPLICA_TOLERANCE else findings.problems).append(text)


def check_world(scenario, outcome, reference, findings):
    pairs = [(result, reference.results[worker]) for worker, result in outcome.results.items()]
    differences = [weight_difference(result, expected) for result, expected in pairs]
    difference = next(filter(None, differences), None)
    claim = line_with(r"\bmatches\b", outcome.console)
    if difference is None:
        findings.facts.append("torchrun's weights")
    elif scenario.may_differ and not claim:
        findings.facts.append(f"{difference}, and no claim of a match")
    else:
        findings.problems.append(f"{difference}; the console says: {claim}" if claim else difference)

    result, expected = pairs[-1]
    if len(set(expected.checksums.values())) < 2:
        findings.problems.append("the reference has not changed its weights")
    if result.optimizer_devices != expected.optimizer_devices:
        findings.problems.append(
            f"the optimizer has {result.optimizer_devices}, and under torchrun {expected.optimizer_devices}"
        )
    if result.has_expandable_segments != expected.has_expandable_segments:
        findings.problems.append("the allocator has other settings than under torchrun")
    if scenario.extra_mib is not None:
        text = f"the peak is {result.peak_mib} MiB, and under torchrun {expected.peak_mib} MiB"
        fits = result.peak_mib <= expected.peak_mib + scenario.extra_mib
        (findings.facts if fits else findings.problems).append(text)


def weight_difference(result, expected):
    if result.weights == expected.weights:
        return None
    steps = sorted(result.checksums, key=int)
    wrong = [step for step in steps if result.checksums[step] != expected.checksums.get(step)]
    if not wrong:
        return "other weights than torchrun's"
    return (
        f"other weights than torchrun's from step {wrong[0]} on (the last attempt began with step {steps[0]})"
    )
