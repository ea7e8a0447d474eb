"""Extends ``Scenario`` with replicas that send step reports."""

from __future__ import annotations

from procguard.lighthouse.core import Core
from procguard.lighthouse.events import LighthouseOptions, Log
from procguard.lighthouse.health.records import HealthOptions
from procguard.wire.diagnosis_messages import Diagnose, Diagnosis, Vitals
from procguard.wire.messages import Failure, Phase, QuorumFormed, StepReport
from tests.lighthouse.scenario import Scenario

ERROR = {"failure": Failure.LOCAL, "error": "RuntimeError: ECC"}
PEER = {"failure": Failure.PEER, "error": "a peer left"}


class TrainingJob(Scenario):
    """A job whose replicas request a quorum for every step."""

    def __init__(self, names="abcd", min_replicas=2, **options):
        self.options = HealthOptions(**options)
        super().__init__(min_replicas=min_replicas)
        self.quorum = None
        self.join(*names, phase=Phase.COMPUTE)
        self.request(*names)
        self.await_quorum()

    def start_lighthouse(self, epoch, *, min_replicas=1, restarted=False):
        options = LighthouseOptions(self.settings, min_replicas, 29511, restarted, self.options)
        self.core = Core(options, epoch, self.now)

    @property
    def members(self):
        return "".join(participant.replica_id for participant in self.quorum.participants)

    @property
    def health(self):
        return self.job().health

    def request(self, *names, failed=False, **report):
        quorum = self.quorum.quorum_id.packed if self.quorum else 0
        for name in names:
            sent = StepReport(True, quorum if self.quorum and name in self.members else 0, **report)
            self.request_quorum(name, commit_failures=int(failed), committed_in=1, report=sent)

    def answer(self, name):
        """Remove and return the latest quorum in a replica's inbox, or None."""
        inbox = self.trainer(name).inbox
        answers = [message.quorum for message in inbox if isinstance(message, QuorumFormed)]
        inbox[:] = [message for message in inbox if not isinstance(message, QuorumFormed)]
        return answers[-1] if answers else None

    def await_quorum(self):
        for _ in range(100):
            answers = [self.answer(name) for name in self.trainers]
            if real := [quorum for quorum in answers if quorum and not quorum.is_trial]:
                self.quorum = real[0]
                return
            self.advance(0.05)
        raise AssertionError("no quorum formed")

    def commit(self, steps=1, seconds=1.0):
        for _ in range(steps):
            self.advance(seconds)
            step = max(participant.step for participant in self.quorum.participants) + 1
            for name in self.members:
                self.trainer(name).step = step
            self.request(*self.members)
            self.await_quorum()

    def fail(self, times=1, others=PEER, **reports):
        for _ in range(times):
            self.advance(0.1)
            for name in self.members:
                self.request(name, failed=True, **reports.get(name, others))
            self.await_quorum()

    def trial(self, name, **report):
        """Report a trial step, and return the answer to the next request."""
        self.request(name, failed=True, **report)
        self.advance(1.0)
        return self.answer(name)

    def vitals(self, name, compute_s=0.0, nonfinite_steps=0):
        trainer = self.trainer(name)
        self.send(trainer.listener_peer, Vitals(trainer.token, int(compute_s * 1e6), nonfinite_steps))

    def answer_probes(self, is_cut=lambda source, target: False, stack=""):
        for name, trainer in self.trainers.items():
            requests = {message for message in trainer.inbox if isinstance(message, Diagnose)}
            trainer.inbox[:] = [message for message in trainer.inbox if not isinstance(message, Diagnose)]
            for request in requests:
                failed = tuple(at for at in request.addresses if is_cut(name, at.removeprefix("handle of ")))
                self.send(trainer.listener_peer, Diagnosis(trainer.token, request.number, failed, stack))

    def set_phase(self, names, phase):
        for name in names:
            self.trainer(name).phase = phase

    def quarantined(self):
        return "".join(member.replica_id for member in self.job().members if member.quarantine)

    def events(self):
        return [effect.event for effect in self.effects if isinstance(effect, Log) and effect.event]
