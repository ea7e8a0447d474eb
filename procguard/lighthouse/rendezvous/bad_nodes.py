"""Decides which live nodes a round leaves out. Does no I/O.

A node is *unwanted* if an operator has drained it, if it is one end of a broken link, or if ``FAILURES_MAX``
failures began on it. It is *excluded* as long as a round can form without it. An excluded node waits like a
spare, so it keeps hosting the lighthouse, and returns if the job would otherwise have too few nodes.

An exclusion for failures is a *trial*. If the same rank fails next on another node, the script is at fault.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence

from procguard.lighthouse.health.attribution import smallest_cover
from procguard.lighthouse.health.quarantine import FORGET_STRIKES_S
from procguard.system.text import join_names
from procguard.wire.messages import clipped
from procguard.wire.rendezvous_messages import Exclusion, FailureOrigin, NodeHistory, RoundAssignment, Trial

FAILURES_MAX = 2
EXPIRY_S = 24 * 3600.0
"""The training time after which a node without a new failure, or the script, is no longer suspected."""
_SCRIPT = ""
LINKS_MAX, ACTIONS_MAX = 1_000, 5


class BadNodes:
    """What is known against the nodes during one round. Each ``RoundAssignment`` carries it to the next."""

    def __init__(self, round_: RoundAssignment | None = None) -> None:
        self._history = (round_.history if round_ else None) or NodeHistory()
        self._hosts = {node.name: node.offer.host for node in round_.nodes} if round_ else {}
        self._origin: FailureOrigin | None = None
        self.excluded = self._history.excluded
        """The nodes that this round has left out, or that the next one is about to."""
        self.ran_s = 0.0
        """How long the round ran until it was canceled."""

    @property
    def is_supported(self) -> bool:
        """Whether all nodes of the round can hand over their ranks."""
        return all(self._hosts.values())

    def is_excluded(self, name: str) -> bool:
        return any(each.node == name for each in self.excluded)

    def record_origin(self, origin: FailureOrigin) -> None:
        """Keep the first node that is named, and all links. A probe is better evidence than a diagnosis."""
        known = self._origin.links if self._origin else ()
        if links := [link for link in origin.links if len(self._hosts.keys() & link) == len(link)]:
            self._origin = FailureOrigin(links=tuple(dict.fromkeys((*known, *links))))
        elif self._origin is None and origin.node in self._hosts:
            self._origin = origin._replace(links=())

    def drain(self, name: str, reason: str) -> None:
        drained = Exclusion(name, clipped(f"it was drained ({reason})"))
        self._history = self._history._replace(drained=(*self._history.drained, drained))

    def plan(self, ready: Mapping[str, str], min_nodes: int, *, has_failed: bool) -> NodeHistory:
        """Return the history if a round formed now. ``ready`` has the host of each node that could join."""
        history = self._with_failure(ready) if has_failed else self._aged()
        unwanted: dict[str, Exclusion] = {}
        for each in self._unwanted(history, ready) if self.is_supported else ():
            if each.node in ready:
                unwanted.setdefault(each.node, each)
        return history._replace(excluded=tuple(unwanted.values())[: max(0, len(ready) - min_nodes)])

    def conclude(
        self, planned: NodeHistory, members: Sequence[str], live: Mapping[str, str]
    ) -> NodeHistory | None:
        """Return the history for a round of ``members``, or None if there is nothing to remember."""
        outside = live.keys() - set(members)
        excluded = {each.node for each in planned.excluded}
        trial, origin = planned.trial, self._origin
        if origin and origin.node in excluded and origin.rank is not None:
            # A script that needs hours to fail again, such as by leaking memory, gets a longer trial.
            trial = Trial(origin.node, origin.rank, max(FORGET_STRIKES_S, 2 * self.ran_s))
        history = planned._replace(
            failures=tuple(name for name in planned.failures if name in live),
            links=tuple(link for link in planned.links if outside.intersection(link))[-LINKS_MAX:],
            drained=tuple(each for each in planned.drained if each.node in outside),
            trial=trial,
            expiries=tuple(each for each in planned.expiries if each[0] in live or each[0] == _SCRIPT),
        )
        for text in self._describe(planned, members, _labels(live)):
            history = _with_action(history, text)
        return None if history == NodeHistory() else history

    def _aged(self) -> NodeHistory:
        history = self._history
        left = {name: left_s - self.ran_s for name, left_s in history.expiries if left_s > self.ran_s}
        return history._replace(
            failures=tuple(name for name in history.failures if name in left),
            is_script_at_fault=_SCRIPT in left,
            expiries=tuple(left.items()),
        )

    def _with_failure(self, ready: Mapping[str, str]) -> NodeHistory:
        history, origin, trial = self._aged(), self._origin, self._history.trial
        if origin is not None and origin.links:
            return history._replace(links=(*history.links, *origin.links))
        if origin is None or history.is_script_at_fault:
            return history
        if trial and trial.rank == origin.rank and trial.node != origin.node and self.ran_s <= trial.length_s:
            labels = _labels({**self._hosts, **ready})
            first = labels.get(trial.node, trial.node)
            history = history._replace(expiries=((_SCRIPT, EXPIRY_S),))
            return _with_action(
                history._replace(failures=(), trial=None, is_script_at_fault=True),
                f"The failure followed rank {trial.rank} from {first} to {labels[origin.node]}, so the "
                f"script or its data causes it. Cleared {first}, and stopped replacing nodes after crashes",
            )
        if history.failures.count(origin.node) < FAILURES_MAX:
            history = history._replace(failures=(*history.failures, origin.node))
        expiries = dict(history.expiries) | {origin.node: EXPIRY_S}
        return history._replace(trial=None, expiries=tuple(expiries.items()))

    def _unwanted(self, history: NodeHistory, ready: Mapping[str, str]) -> Iterator[Exclusion]:
        """Yield the most certain case first, because there may be too few replacements for all."""
        yield from history.drained
        usable = ready.keys() - {each.node for each in history.drained}
        links = [link for link in history.links if usable.issuperset(link)]
        # In a tie, choose a node that is out already, then one with failures, then the highest rank.
        order = [*sorted(self._hosts, key=history.failures.count), *sorted(ready.keys() - self._hosts.keys())]
        for name in smallest_cover(links, order):
            labels = _labels(ready)
            peers = sorted({labels[a if b == name else b] for a, b in links if name in (a, b)})
            yield Exclusion(name, clipped(f"it cannot exchange data with {join_names(peers)}"))
        for name in reversed(order):
            if history.failures.count(name) >= FAILURES_MAX:
                yield Exclusion(name, f"{FAILURES_MAX} failures began on it")

    def _describe(
        self, planned: NodeHistory, members: Sequence[str], live: Mapping[str, str]
    ) -> Iterator[str]:
        joined = [name for name in members if name not in self._hosts]
        returned = [each.node for each in self._history.excluded if each.node in joined]
        for name, reason in planned.excluded:
            if name in self._hosts and joined:
                yield f"Replaced {live[name]} with {live[joined.pop(0)]}, because {reason}"
            elif name in self._hosts:
                yield f"Continued without {live[name]}, because {reason}"
        for name in returned:
            yield f"Took {live[name]} back into the job"


def _labels(hosts: Mapping[str, str]) -> dict[str, str]:
    """Return what to call each node: its host, unless other nodes run there too."""
    counts = Counter(hosts.values())
    return {name: host if host and counts[host] == 1 else name for name, host in hosts.items()}


def _with_action(history: NodeHistory, text: str) -> NodeHistory:
    number = history.actions[-1][0] + 1 if history.actions else 1
    return history._replace(actions=(*history.actions, (number, clipped(text)))[-ACTIONS_MAX:])
