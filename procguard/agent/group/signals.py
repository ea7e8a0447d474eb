"""Parses the options that specify which signals stop the launcher, and which it forwards."""

from __future__ import annotations

from procguard.agent.plan import JobPlan
from procguard.system.signals import signal_number


def handled_signals(plan: JobPlan) -> tuple[set[int], set[int]]:
    """Return the signals that stop the launcher, and those that it only forwards to the workers."""

    def parse(option: str, names: str) -> set[int]:
        return {signal_number(name.strip(), option) for name in names.split(",") if name.strip()}

    return parse("signals_to_handle", plan.signals_to_handle), parse("forward_signals", plan.forward_signals)
