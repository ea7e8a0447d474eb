"""The scenarios that run a script under a launcher, and compare it with the same script under torchrun."""

from __future__ import annotations

from dataclasses import dataclass, field, replace
from pathlib import Path

import psutil

from benchmarks.gpu import timeline
from procguard import exit_codes
from tests.gpu import checks, recovery_checks
from tests.gpu.outcome import Outcome
from tests.gpu.plan import FAULT_STEP, SNAPSHOT_FEATURES, Plan, check_features
from tests.gpu.session import Findings
from tests.harness.job import PROCGUARD_RUN, TORCHRUN
from tests.harness.ports import master_port, reserve_ports

SCRIPTS = Path(__file__).with_name("scripts")
LOOP = "checkpointer"
TRAINER = "transformers"
LIGHTNING = "lightning"
REPLICA = "replica"


@dataclass(frozen=True, kw_only=True)
class Training:
    """A job whose last worker injects a fault, and what must be true of it beyond the usual checks.

    Attributes:
        features: keys of the tables in ``plan``, separated by spaces.
        fault: a key of ``scripts.injection.FAULTS``, or empty for a healthy job.
        is_control: the job runs under torchrun too, which shows whether the script repeats itself at all.
        is_warm: the fault waits for the standby, and the restart of a single node must be warm.
        says: a regular expression that the console must match.
        says_on_gpu: the same, only on a real GPU.
        blames: the only rank that the diagnosis may name.
        detection_s: how long the detection of the fault is meant to take.
        may_differ: the weights may differ, unless the console claims that the repeated step matches.
        must_fail: the job must end with an error.
        may_fail: the job may end with an error that matches this regular expression.
        extra_mib: how far the device's peak memory may exceed the reference's.
    """

    script: str = LOOP
    features: str = ""
    fault: str = "kill"
    fault_step: int = FAULT_STEP
    ranks: int = 1
    nodes: int = 1
    spares: int = 0
    replicas: int = 1
    options: tuple[str, ...] = ()
    variables: dict[str, str] = field(default_factory=dict)
    is_control: bool = False
    is_warm: bool = True
    limit_s: int = 200
    says: str = ""
    says_on_gpu: str = ""
    blames: int | None = None
    detection_s: int = 0
    may_differ: bool = False
    must_fail: bool = False
    may_fail: str = ""
    extra_mib: int | None = None

    def __post_init__(self):
        check_features(self.features.split())

    def has(self, *features):
        check_features(features)
        return any(feature in self.features.split() for feature in features)

    @property
    def packages(self):
        frameworks = {TRAINER: ["accelerate", "transformers"], LIGHTNING: ["lightning"]}.get(self.script, [])
        return [*frameworks, "peft"] if self.has("lora") else frameworks

    @property
    def workers(self):
        return self.replicas * self.nodes * self.ranks

    @property
    def victim(self):
        return f"{self.replicas - 1}.{self.nodes * self.ranks - 1}"

    @property
    def is_rehearsal(self):
        return "--rehearse" in self.options

    @property
    def awaits_standby(self):
        return bool(self.fault) and self.is_warm and self.replicas == 1 and not self.is_control

    def run(self, name, session):
        # The reference runs first, so that the job finds the same kernels in the compiler's cache.
        reference = None if self.has("noisy") or self.must_fail else self._reference(session)
        outcome = self._launch(name, session)
        findings = Findings()
        checks.check_job(self, outcome, reference, session, findings)
        if outcome.events_of(timeline.FAULT) and not self.must_fail and set(outcome.codes) == {0}:
            recovery_checks.check_recovery(self, outcome, session, findings)
        return findings

    def _reference(self, session):
        features = sorted(set(self.features.split()) - SNAPSHOT_FEATURES.keys())
        plain = replace(self, features=" ".join(features), fault="", spares=0, options=(), is_control=True)
        if self.is_control:  # its environment variables only serve torchrun's restart
            plain = replace(plain, variables={})
        if self.replicas > 1:
            plain = replace(plain, replicas=1, ranks=1, variables={})
        words = [plain.script, *features, f"{plain.nodes}x{plain.ranks}", *sorted(plain.variables)]
        name = f"references/{'-'.join(words)}"
        return session.once(name, lambda: plain._launch(name, session))

    def _launch(self, name, session):
        directory = session.directory / name
        plan = Plan(
            directory=str(directory),
            features=self.features.split(),
            fault=self.fault,
            fault_step=self.fault_step,
            victim=self.victim,
            standbys=self.nodes if self.awaits_standby else 0,
            is_plain=self.is_control,
            is_tiny=session.is_tiny,
        )
        variables = plan.as_environment() | self.variables
        if self.fault == "truncated-cache":  # the other jobs must not find the damaged files
            variables["TORCHINDUCTOR_CACHE_DIR"] = session.scratch / name
            variables["TRITON_CACHE_DIR"] = session.scratch / name / "triton"
        with session.job(name, limit_s=self.limit_s, variables=variables) as job:
            launchers = self._start_nodes(job, session)
            if self.fault == "node":
                launchers = lose_node_of_victim(job, launchers)
            codes = job.exit_codes(launchers)
            if self.fault == "preempt" and set(codes) == {exit_codes.STOPPED}:
                codes = job.exit_codes(self._start_nodes(job, session))
        return Outcome(directory, codes)

    def _start_nodes(self, job, session):
        script = SCRIPTS / f"{self.script}_script.py"
        commands = self._torchrun_commands() if self.is_control else self._procguard_commands(session)
        shape = f"--nnodes={self.nodes}", f"--nproc-per-node={self.ranks}"
        return [
            job.launch(script, *shape, *self.options, launcher=command, name=f"launcher-{len(job.processes)}")
            for command in commands
        ]

    def _torchrun_commands(self):
        address = "--master-addr=127.0.0.1", f"--master-port={master_port()}"
        return [(*TORCHRUN, *address, f"--node-rank={node}") for node in range(self.nodes)]

    def _procguard_commands(self, session):
        command = [*PROCGUARD_RUN, "--checkpoint-dir=run"]
        if not self.is_rehearsal:
            command.append("--log-dir=logs")
        if self.script in (TRAINER, LIGHTNING):
            command.append("--auto-prepare")
        if self.replicas > 1:
            command += [f"--replicas={self.replicas}", f"--master-port={master_port()}"]
        if self.nodes > 1:
            command += ["--local-addr=127.0.0.1", f"--rdzv-conf=lighthouse_port={reserve_ports()}"]
        if self.awaits_standby and session.is_tiny:
            command.append("--warm-restart")  # the default standby would yield a small machine's few cores
        return [command] * (self.nodes + self.spares)


def lose_node_of_victim(job, launchers):
    """Kill the launcher of the worker that has injected its fault, with its family. Return the others."""

    def faults():
        return [event for event in timeline.read(job.directory) if event.kind == timeline.FAULT]

    job.reaches(lambda: faults() or any(launcher.poll() is not None for launcher in launchers))
    if not faults():
        return launchers
    ancestors = {parent.pid for parent in psutil.Process(faults()[0].pid).parents()}
    (lost,) = [launcher for launcher in launchers if launcher.pid in ancestors]
    lost.lose()
    return [launcher for launcher in launchers if launcher is not lost]
