"""Compares the failures, hosts and final step that ProcGuard states with the injected faults. Pure."""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterator, Sequence

from stress.nemesis.record import Account, Failures

_LAST_LINE = re.compile(r"procguard-run: Finished at step (\d+) in .*?\. (No|\d+) failures?\b")
_SAMPLE = re.compile(r"^procguard_job_(\w+)\{(.*)\} (\S+)$", re.MULTILINE)


def in_console(output: str) -> list[Account]:
    """Return the last line of each node that has finished."""
    found = _LAST_LINE.findall(output)
    return [Account("the console", int(step), 0 if count == "No" else int(count)) for step, count in found]


def in_report(output: str) -> Account:
    """``output`` is that of ``procguard report --json``."""
    report = json.loads(output)
    return Account("the report", report["step"], report["failures"], dict(report["host_failures"]))


def in_metrics(text: str) -> Account | None:
    """Return None if the metrics describe no job."""
    totals, hosts = {}, {}
    for name, labels, value in _SAMPLE.findall(text):
        if name == "host_failures_total" and float(value):
            hosts[re.findall(r'\bhost="(.*?)"', labels)[0]] = int(float(value))
        elif name in ("step", "failures_total"):
            totals[name] = int(float(value))
    return Account("/metrics", totals["step"], totals["failures_total"], hosts) if len(totals) == 2 else None


def violations(
    accounts: Sequence[Account], injected: Sequence[Failures], step: int, console: str
) -> list[str]:
    """``step`` is the last one that the workers have trained."""
    found = [problem for each in accounts for problem in _compare(each, injected, step)]
    if len({each.failures for each in accounts}) > 1:
        found.append(
            "failures differ: " + ", ".join(f"{each.failures} in {each.source}" for each in accounts)
        )
    events = re.findall(r"procguard-run: (?!Running|Finished|This node left)(.*)", console)
    for host in {host for each in injected if each.least for host in each.hosts}:
        if not any(re.search(rf"\b{re.escape(host)}\b", line) for line in events):
            found.append(f"the console does not name {host}")
    return list(dict.fromkeys(found))


def _compare(account: Account, injected: Sequence[Failures], step: int) -> Iterator[str]:
    if account.step != step:
        yield f"{account.source} ends at step {account.step} instead of {step}"
    yield from _compare_count(f"{account.source} has {account.failures} failures", account.failures, injected)
    if account.hosts is not None:
        counts = Counter(account.hosts)
        for host in sorted({*counts, *(host for each in injected for host in each.hosts)}):
            own = [each for each in injected if host in each.hosts]
            yield from _compare_count(f"{account.source} has {counts[host]} on {host}", counts[host], own)


def _compare_count(claim: str, count: int, injected: Sequence[Failures]) -> Iterator[str]:
    if count < (least := sum(each.least for each in injected)):
        yield f"{claim}, but at least {least} were injected"
    limits = [each.most for each in injected if each.most is not None]
    if len(limits) == len(injected) and count > sum(limits):
        yield f"{claim}, but at most {sum(limits)} were injected"
