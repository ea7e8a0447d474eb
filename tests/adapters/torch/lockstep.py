"""Runs the loaders of several replicas in threads, with scripted membership and failures."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import torch

from tests.harness.waiting import LONG_DEADLINE_S


class Replica:
    """A stand-in for the Manager."""

    def __init__(self, job, make_loader):
        self.job, self.parts = job, {}
        self.step = self.batches = self.begun = self.collectives = 0
        self.rank, self.in_step, self.error = None, False, None
        self.loader = make_loader(self)

    def register_state_dict_fn(self, key, load, save):
        self.parts[key] = load, save

    def heal(self, source):
        for key, (load, _) in self.parts.items():
            load(source.parts[key][1]())
        self.step, self.batches = source.step, source.batches

    def start_quorum(self):
        self.begun, self.in_step, self.error, self.collectives = self.begun + 1, True, None, 0

    def allreduce(self, values, op):
        assert op == "max"
        job = self.job
        self.collectives += 1
        if self.collectives == job.failing_collective:
            self.error = RuntimeError("a peer failed")
        if self.error is None:
            job.operands[id(self)] = values.clone()
            job.meet()
            result = torch.stack(list(job.operands.values())).amax(0)
            job.meet()
            values.copy_(result)
        return SimpleNamespace(wait=lambda: True)

    def report_error(self, error):
        self.error = error

    def __getattr__(self, name):
        answers = {
            "errored": lambda: self.error,
            "is_in_step": lambda: self.in_step,
            "steps_begun": lambda: self.begun,
            "current_step": lambda: self.job.newest.step,
            "batches_committed": lambda: self.batches,
            "batch_number": lambda: None if self.rank is None else self.batches + self.rank,
            "num_participants": lambda: self.job.participants,
            "is_participating": lambda: self.rank is not None,
            "state_dict": lambda: {"step": self.step},
            "bad_batches": lambda suspected: self.job.bad,
            "finish_healing": lambda: None,
            "require_alike": lambda description: lambda: None,
        }
        if name not in answers:
            raise AttributeError(name)
        return answers[name]


class Lockstep:
    """A simulated job that advances the data loaders of all replicas one step at a time."""

    def __init__(self, make_loader):
        self._make_loader = make_loader
        self._replicas = {}
        self._turn = threading.Lock()  # the threads share the global random number generators
        self.bad = {}

    def replica(self, number):
        if number not in self._replicas:
            self._replicas[number] = Replica(self, self._make_loader)
        return self._replicas[number]

    @property
    def newest(self):
        return max(self._replicas.values(), key=lambda replica: replica.step)

    @property
    def epoch(self):
        return self.newest.loader.epoch if self._replicas else 0

    def meet(self):
        """Wait for the other replicas' threads at a barrier, and let them run in the meantime."""
        self._turn.release()
        try:
            self._barrier.wait(LONG_DEADLINE_S)
        finally:
            self._turn.acquire()

    def step(self, contributors, unhealed=(), committers=None, failing_collective=0):
        """Run one step. Return its samples if any replica commits it, and None otherwise."""
        members = [self.replica(number) for number in (*contributors, *unhealed)]
        for rank, replica in enumerate(members):
            replica.rank = rank if rank < len(contributors) else None
            if replica.rank is not None and replica.step < self.newest.step:
                replica.heal(self.newest)
        self.participants, self.failing_collective = len(contributors), failing_collective
        self.operands, self._barrier = {}, threading.Barrier(len(members))
        try:
            with ThreadPoolExecutor(len(members)) as pool:
                self.weights, taken = map(list, zip(*pool.map(self._take, members), strict=True))
        finally:
            for replica in members:
                replica.in_step = False
        committing = [self.replica(number) for number in (contributors if committers is None else committers)]
        if any(replica.error for replica in members) or not committing:
            return None
        for replica in committing:
            replica.step, replica.batches = replica.step + 1, replica.batches + len(contributors)
        return [sample for weight, own in zip(self.weights, taken, strict=True) if weight for sample in own]

    def random_step(self, random):
        victim = random.randrange(12)
        if victim in self._replicas and self._replicas[victim] is not self.newest:
            del self._replicas[victim]
        members = random.sample(range(4), random.randint(1, 4))
        unhealed = [members.pop()] if len(members) > 1 and random.random() < 0.2 else []
        committers = (
            random.sample(members, random.randint(0, len(members))) if random.random() < 0.3 else None
        )
        return self.step(members, unhealed, committers, random.randrange(20))

    def _take(self, replica):
        with self._turn:
            batches = replica.loader.micro_batches()
            return batches.weight, [sample for batch in batches for sample in batch]
