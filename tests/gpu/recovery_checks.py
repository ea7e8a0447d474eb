"""Judges the phases of a recovery.

The bounds allow for a loaded machine, and are below the 30-second timeouts that a restart can run into.
"""

from __future__ import annotations

from benchmarks.gpu import timeline
from tests.gpu.plan import IMPORTED

LAUNCHER_PHASE_S = 20
SCRIPT_PHASE_S = 25
WARM_IMPORTS_S = 3
WARM_IMPORTS_SHARE = 1 / 3
"""A warm restart's imports may take that long, or this share of the first start's."""
REPEATED_STEPS_MAX = 5
"""With a snapshot after every step. The newest may be in flight, and a first restart goes back further."""
SURVIVOR_PAUSE_S = 20


def check_recovery(scenario, outcome, session, findings):
    if scenario.replicas > 1:
        check_survivor(scenario, outcome, findings)
        if scenario.fault == "freeze":  # that replica continues without a restart
            return
    if not outcome.recoveries:
        findings.problems.append("the workers were not restarted after the fault")
        return
    recovery = outcome.recoveries[0]
    phases = ", ".join(f"{name} {seconds:.1f}" for name, seconds in recovery.phases.items())
    findings.facts.append(
        f"lost {recovery.lost_s:.1f} s ({phases}), repeated {recovery.repeated_steps} steps"
    )
    if scenario.is_control:
        return
    for name, bound_s in bounds(scenario, recovery, session).items():
        if recovery.phases[name] > bound_s:
            findings.problems.append(f"{name} took {recovery.phases[name]:.1f} s, more than {bound_s} s")
    findings.problems += resume_problems(scenario, recovery)
    if scenario.awaits_standby and scenario.nodes == 1 and not scenario.may_differ:
        findings.problems += warm_start_problems(outcome, recovery)


def bounds(scenario, recovery, session):
    """Return the most seconds that each phase may take."""
    bounds_s = {
        "detection": scenario.detection_s + LAUNCHER_PHASE_S,
        "exit": LAUNCHER_PHASE_S,
        "checks": LAUNCHER_PHASE_S,
    }
    if scenario.may_differ:  # the checks then include a warm attempt, which a difference ends
        bounds_s["checks"] += SCRIPT_PHASE_S
    if session.is_tiny:  # a small machine can take any time for a script's imports
        return bounds_s
    bounds_s["setup"] = SCRIPT_PHASE_S
    bounds_s["loading"] = SCRIPT_PHASE_S
    if not scenario.has("compile", "compiled-optimizer"):
        bounds_s["compilation"] = SCRIPT_PHASE_S
        bounds_s["repeated steps"] = SCRIPT_PHASE_S + round(2 * recovery.repeated_steps * recovery.step_s)
    return bounds_s


def resume_problems(scenario, recovery):
    """A job that starts over ends with the right weights too."""
    if recovery.attempts > 1 and not (scenario.may_differ or scenario.may_fail):
        yield f"the restart took {recovery.attempts} attempts"
    if recovery.repeated_steps >= scenario.fault_step - 1:
        yield "the job started over"
    elif scenario.fault == "preempt" and recovery.repeated_steps:
        yield f"{recovery.repeated_steps} steps were repeated after a preemption"
    elif (
        scenario.has("every-step")
        and scenario.fault != "node"
        and recovery.repeated_steps > REPEATED_STEPS_MAX
    ):
        yield f"{recovery.repeated_steps} steps were repeated, despite a snapshot after every step"


def warm_start_problems(outcome, recovery):
    if not outcome.launcher_events("warm start"):
        yield f"the restart was cold: {[event['reason'] for event in outcome.launcher_events('cold start')]}"
        return
    started_at = {event.pid: event.at for event in outcome.events_of(timeline.START)}
    imports = [event for event in outcome.events_of(IMPORTED) if event.rank == recovery.fault.rank]
    cold_s, warm_s, *_ = (event.at - started_at[event.pid] for event in imports)
    if warm_s > max(WARM_IMPORTS_S, WARM_IMPORTS_SHARE * cold_s):
        yield f"the warm restart imported for {warm_s:.1f} s, and the first start for {cold_s:.1f} s"


def check_survivor(scenario, outcome, findings):
    (fault,) = outcome.events_of(timeline.FAULT)
    if sum(event.rank == "0.0" for event in outcome.events_of(timeline.START)) > 1:
        findings.problems.append("the surviving replica was restarted")
    steps = outcome.events_of(timeline.STEP)
    continued = next(event for event in steps if event.rank == "0.0" and event.step > fault.step)
    pause_s = continued.at - fault.at
    text = f"the surviving replica paused for {pause_s:.1f} s"
    (findings.facts if pause_s <= SURVIVOR_PAUSE_S else findings.problems).append(text)
