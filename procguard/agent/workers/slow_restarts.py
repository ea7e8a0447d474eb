"""Explains a restart that has spent most of its time importing. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping

from procguard.agent.workers.preload_plan import Plan

IMPORT_S_MIN = 2.0
"""A shorter import is not worth the user's attention."""


def explain(restart_s: float, import_s: Mapping[str, float], plan: Plan | None, cold_cause: str) -> str:
    """Return why the imports took so long and what would help, or nothing if the next restart may be fast.

    Args:
        restart_s: the time from the start of the workers to their first step.
        import_s: the time that the slowest worker has spent importing, by package.
        cold_cause: a lasting reason for cold starts with its fix, if there is one.
    """
    total_s = min(sum(import_s.values()), restart_s)
    if total_s < max(IMPORT_S_MIN, restart_s / 2):
        return ""
    package = max(import_s, key=import_s.__getitem__)
    cause = cold_cause or (_why_not_preloaded(package, plan) if plan else "")
    return cause and f"The restart spent {total_s:.1f} of {restart_s:.1f} s importing, because {cause}"


def _why_not_preloaded(package: str, plan: Plan) -> str:
    if plan.is_own(package):
        return f"{package} is your own code. If it does not change, install it and pass --preload {package}"
    if package in plan.unlisted:
        return f"{package} is not known to be safe to preload. If it is, pass --preload {package}"
    reasons = (reason for name, reason in plan.unsafe.items() if name.partition(".")[0] == package)
    if reason := plan.unsafe.get(package) or next(reasons, ""):
        return f"{reason}. The standby can preload {package} only without that"
    for patch, modules in plan.patches.items():
        if package in modules:
            return f"{patch.text}. If possible, import {package} before that"
    return ""
