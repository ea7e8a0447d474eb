"""``World``: the launchers of a job without replicas, each with one rank and a name of one letter."""

from __future__ import annotations

from procguard.lighthouse.events import MessageReceived
from procguard.wire.messages import Drain, StopScope
from procguard.wire.rendezvous_messages import FailureOrigin
from tests.lighthouse.rendezvous.nodes import RUN, Nodes


class World:
    def __init__(self, names, size, max_restarts=None, old=""):
        """The nodes in ``old`` run a release that cannot be excluded."""
        self.nodes, self._old = Nodes(size), old
        self.nodes.limits = self.nodes.limits._replace(max_restarts=max_restarts)
        for name in names:
            self.add(name)

    @property
    def run(self):
        return self.nodes.core.rendezvous.runs[RUN]

    @property
    def members(self):
        return "".join(node.name for node in self.run.round.nodes)

    def add(self, name):
        self.nodes.start(name, host=self._host(name))

    def report(self, name, **fields):
        self.nodes.report(name, round=self.run.round.id.number, **fields)

    def crash(self, name, *, reported_by=None, hands_over=True):
        self.report(reported_by or name, failure="exit code 1")
        self.rejoin(FailureOrigin(name, self.members.index(name)), hands_over=hands_over)

    def break_links(self, *links):
        self.report(links[0][0], failure="hung", origin=FailureOrigin(links=tuple(map(tuple, links))))
        self.rejoin()

    def drain(self, name):
        request = Drain(RUN, name, self.nodes.trainer(name).incarnation, StopScope.GROUP, "slow")
        with self.nodes.one_batch():
            self.nodes.step(MessageReceived(b"operator", request, operator="ann"))

    def lose(self, name, origin=None):
        self.nodes.kill(name)
        self.rejoin(origin)

    def rejoin(self, origin=None, *, hands_over=True, attempt=None):
        """Only the last node to stop its workers knows the ``origin``."""
        live = [name for name in self.members if name in self.run.nodes]
        for name in live:
            self.report(
                name, offer=self._offer(name), origin=origin if name == live[-1] else None, attempt=attempt
            )
        if hands_over:
            self.hand_over()

    def hand_over(self):
        for name, _ in self.run.status(0).excluded:
            node = self.nodes.trainer(name)
            self.nodes.send(node.trainer_peer, self.nodes.reported(node, has_handed_over=True))

    def take_over(self):
        formed, members, names = self.run.round, self.members, [*self.run.nodes]
        self.nodes.restart()
        for name in names:
            self.nodes.reconnect(name)
            self.nodes.report(name, claim=formed, offer=None if name in members else self._offer(name))
        self.wait(10)

    def wait(self, seconds):
        self.nodes.advance(seconds)

    def _host(self, name):
        return "" if name in self._old else name

    def _offer(self, name):
        return self.nodes.offer._replace(host=self._host(name))
