"""The vocabulary of the scenario files ``world_*.txt``: one rank per node, in virtual time."""

from __future__ import annotations

from random import Random

from msgspec.structs import replace

from procguard.agent.hangs.deadlocks import DeadlockMachine, NodeSample, Sample
from procguard.agent.hangs.evidence import Call, Frame, Group, Helper, RankState, Wait
from procguard.agent.hangs.stragglers import StragglerMachine, Windows

SCRIPT = Frame("train.py", 7, "main")
WINDOW_S, WINDOW_SAMPLES = 5, 22


def busy():
    return Sample(RankState(0, "", (SCRIPT,), dict.fromkeys("01", Group((), 4, ()))))


def collective(name="all_reduce", group="0", size=4, *, has_thread=False, **fields):
    groups = busy().state.groups | {group: Group((), 5, (Call(5, name, f"Float[{size}]", is_pending=True),))}
    state = replace(busy().state, groups=groups, helpers=(Helper("thread", (SCRIPT,)),) * has_thread)
    return Sample(state, **{"is_blocked": True, **fields})


def transfer(function, peer, **fields):
    stack = SCRIPT, Frame("/site-packages/torch/distributed/distributed_c10d.py", 1, function)
    return Sample(replace(busy().state, stack=stack, wait=Wait((peer,))), is_blocked=True, **fields)


def stopped(cpu_s=1.0):
    return Sample(RankState(0, ""), stopped_at_cpu_s=cpu_s)


def in_debugger():
    return stopped(None)


class World:
    def __init__(self):
        words = (
            busy,
            collective,
            transfer,
            stopped,
            in_debugger,
            self.new,
            self.restart,
            self.stand,
            self.train,
            self.summary,
        )
        self.names = {each.__name__: each for each in words}
        self.new()

    def new(self, step_s=0.1):
        self.deadlocks, self.stragglers = DeadlockMachine(3, 3), StragglerMachine()
        self.restart()
        self.now, self.step_s, self.notes, self.random = 0, step_s, {}, Random(0)

    def restart(self):
        self.stragglers.begin_round()
        self.windows = [Windows(rank, f"node-{rank}") for rank in range(3)]

    def stand(self, seconds, *ranks, down=(), silent=()):
        """Report these samples every second, except from the ``silent`` launchers. ``down`` has links."""
        for second in range(seconds):
            self.now += 1
            for node, sample in enumerate(ranks):
                if node not in silent:
                    own = replace(sample, state=replace(sample.state, rank=node, host=f"node-{node}"))
                    self.notes[node] = NodeSample(self.now, (own,), tuple(b for a, b in down if a == node))
            if found := self.deadlocks.observe(self.notes, self.step_s, self.now):
                self.new()
                hosts = ", ".join(found.diagnosis.hosts) or "no host"
                return [f"{found.cause.name} after {second} s, blaming {hosts}", found.diagnosis.summary]
        return []

    def train(self, seconds, *busy_shares, window_s=WINDOW_S):
        """Each rank is busy in a random subset of its samples."""
        lines, samples = [], WINDOW_SAMPLES * window_s // WINDOW_S
        for elapsed_s in range(window_s, seconds + 1, window_s):
            self.now += window_s
            for windows, share in zip(self.windows, busy_shares, strict=True):
                windows.add(samples, sum(self.random.random() > share for _ in range(samples)))
            found = self.stragglers.observe([each.load() for each in self.windows], window_s, self.now)
            lines += [f"after {elapsed_s} s: {line}" for line in found]
        return lines

    def summary(self):
        return [self.stragglers.summary]

    def effects(self, result):
        return result or []
