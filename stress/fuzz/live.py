"""Fuzz a running lighthouse while a real job trains on it.

The lighthouse, the trainers and the attackers are real processes, and the attackers know only the ports. The
first phase combines invalid frames, broken handshakes, connection storms and subscribers that never read. The
second kills trainers during a flood of invalid frames.

The lighthouse must stay alive with bounded memory, the job must lose no step, and only real failures may be
reported. ``benchmarks.flood`` measures the speed under the same conditions.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any

import click
import psutil

from benchmarks.detection import crash, measure
from benchmarks.fleet import DEADLINE_S, Fleet, HelperProcess, HelperProcesses, Lighthouse, lighthouse_process
from benchmarks.report import Case, Report, Target, new_report
from procguard.cli import lighthouse_status as status
from procguard.env import parse_address
from procguard.wire.snapshot_messages import Snapshot

MEBIBYTE = 1 << 20
JOB_ID = "default"
"""The fuzzed frames use this job ID too: any client can join the job, though not under an ID in use."""
DETECTION_JOB_ID = "detection"
TRAINERS = 3
PROGRESS_STEPS = 5
POLL_S = 0.05
RSS_POLL_S = 0.2
ROUNDS = 4
"""Batches in which the unfinished and dropped connections alternate."""
FLOOD_S_MAX = 300.0
RSS_GROWTH_MIB_MAX = 64
OWN_ERROR = "errors of the lighthouse itself"


class JobTrainer:
    """A trainer of the bystander job, and the events that it printed."""

    def __init__(self, name: str, address: str) -> None:
        self.name = name
        self.steps = 0
        self.lost = 0
        self.notified: list[str] = []
        self.weights: dict[int, float] = {}
        self._process = subprocess.Popen(
            [sys.executable, "-m", "stress.fuzz.trainer"],
            env={
                **os.environ,
                "PROCGUARD_LIGHTHOUSE": address,
                "PROCGUARD_JOB_ID": JOB_ID,
                "REPLICA_ID": name,
            },
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
            text=True,
        )
        self._reader = threading.Thread(target=self._read, daemon=True)
        self._reader.start()

    def _read(self) -> None:
        assert self._process.stdout is not None
        for line in self._process.stdout:
            event = json.loads(line)
            if event["event"] == "told":
                self.notified.append(event["replica_id"])
            elif event["committed"]:
                self.steps += event["size"] == TRAINERS
                self.weights[event["step"]] = event["weight"]
            else:
                self.lost += 1

    @property
    def lives(self) -> bool:
        return self._process.poll() is None

    def end(self) -> None:
        self._process.kill()
        self._process.wait()
        self._reader.join()
        assert self._process.stdout is not None
        self._process.stdout.close()


class BystanderJob:
    """The bystander job, which trains during the attack and gets no injected faults."""

    def __init__(self, address: str) -> None:
        self.trainers = [JobTrainer(f"innocent-{n}", address) for n in range(TRAINERS)]
        self._lost_before = 0
        self.await_progress()
        self._lost_before = self.steps_lost

    def await_progress(self) -> None:
        """Wait until every trainer has committed more steps, or raise ``TimeoutError``."""
        wanted = [trainer.steps + PROGRESS_STEPS for trainer in self.trainers]
        deadline = time.monotonic() + DEADLINE_S
        while any(t.steps < steps for t, steps in zip(self.trainers, wanted, strict=True)):
            if time.monotonic() > deadline:
                raise TimeoutError(f"the bystander job did not take {PROGRESS_STEPS} steps in {DEADLINE_S} s")
            time.sleep(POLL_S)

    @property
    def steps(self) -> int:
        return min(trainer.steps for trainer in self.trainers)

    @property
    def steps_lost(self) -> int:
        """The count of uncommitted steps since startup, steps with unequal weights, and dead trainers."""
        unequal = 0
        for step in set.intersection(*[set(trainer.weights) for trainer in self.trainers]):
            unequal += len({trainer.weights[step] for trainer in self.trainers}) > 1
        dead = sum(not trainer.lives for trainer in self.trainers)
        return sum(trainer.lost for trainer in self.trainers) - self._lost_before + unequal + dead

    @property
    def false_notices(self) -> int:
        names = {trainer.name for trainer in self.trainers}
        return sum(name in names for trainer in self.trainers for name in trainer.notified)

    def close(self) -> None:
        for trainer in self.trainers:
            trainer.end()


class RssSampler:
    """Samples the lighthouse's RSS in the background."""

    def __init__(self, process: psutil.Process) -> None:
        self._process = process
        self._over = threading.Event()
        self.first_mib = self.most_mib = self.last_mib = self._mib()
        self._thread = threading.Thread(target=self._sample, daemon=True)
        self._thread.start()

    def _mib(self) -> float:
        return float(self._process.memory_info().rss / MEBIBYTE)

    def _sample(self) -> None:
        while not self._over.wait(RSS_POLL_S):
            self.last_mib = self._mib()
            self.most_mib = max(self.most_mib, self.last_mib)

    def close(self) -> None:
        self._over.set()
        self._thread.join()


class Attack:
    """The lighthouse, the bystander job and the attacker processes."""

    def __init__(
        self, lighthouse: Lighthouse, helpers: HelperProcesses, job: BystanderJob, seed: int
    ) -> None:
        self.lighthouse = lighthouse
        self.job = job
        self.sent = 0
        self.done: Counter[str] = Counter()
        flags = (lighthouse.address, str(notice_port(lighthouse)), f"--seed={seed}")
        self._frames = helpers.start("stress.fuzz.attacker", *flags)
        port = helpers.start("stress.fuzz.sink").receive()["port"]
        self._elsewhere = helpers.start(
            "stress.fuzz.attacker", f"127.0.0.1:{port}", str(port), f"--seed={seed}"
        )
        self._noise = helpers.start("stress.fuzz.attacker", *flags)

    def everything(self, frames: int, strangers: int, storm: int, subscribers: int) -> None:
        """Run all kinds of attack concurrently, and wait until they finish."""
        self.done["subscribers that never read"] = subscribers
        self._noise.request(do="subscribers", count=subscribers, job_id=JOB_ID)
        request(self._frames, do="frames", count=frames)
        for _ in range(ROUNDS):
            self._noise.request(do="strangers", count=strangers // ROUNDS)
            self._noise.request(do="storm", count=storm // ROUNDS)
        self.done["strangers"] += strangers
        self.done["connections closed immediately"] += storm
        self.sent += self._frames.receive()["sent"]
        self.job.await_progress()
        self._noise.request(do="leave")

    def prepare(self) -> None:
        for helper in (self._frames, self._elsewhere):
            helper.request(do="prepare")

    @contextmanager
    def flood(self, rate: int, *, elsewhere: bool = False) -> Iterator[list[dict[str, Any]]]:
        """Flood the lighthouse, or the bare ROUTER if ``elsewhere``, while the context is active.

        On exit, the yielded list holds the sender's statistics.
        """
        notified: list[dict[str, Any]] = []
        helper = self._elsewhere if elsewhere else self._frames
        request(helper, do="flood", rate=rate, seconds=FLOOD_S_MAX)
        try:
            yield notified
        finally:
            helper.send("{}")  # any line stops the flood
            notified.append(helper.receive())
            if not elsewhere:
                self.sent += notified[0]["sent"]

    def snapshot(self) -> Snapshot:
        target = status.Target(parse_address(self.lighthouse.address), "started here")
        return status.ask(target, JOB_ID, DEADLINE_S)


def request(helper: HelperProcess, **what: Any) -> None:
    """Send a command without waiting for its reply."""
    helper.send(json.dumps(what))


def notice_port(lighthouse: Lighthouse) -> int:
    ports = {c.laddr.port for c in lighthouse.process.net_connections("tcp") if c.status == "LISTEN"}
    (other,) = ports - {parse_address(lighthouse.address).port}
    return int(other)


@contextmanager
def attack_on_a_job(seed: int) -> Iterator[Attack]:
    """Start a lighthouse on this machine, a job that trains with it, and the attackers."""
    os.environ["PROCGUARD_JOB_ID"] = DETECTION_JOB_ID
    with (
        lighthouse_process() as lighthouse,
        HelperProcesses() as helpers,
        closing(BystanderJob(lighthouse.address)) as job,
    ):
        yield Attack(lighthouse, helpers, job, seed)


def report_kills(report: Report, attack: Attack, kills: int, members: int, rate: int) -> None:
    """Kill members during a flood. Raises if a survivor is not notified."""
    attack.prepare()
    with closing(Fleet(attack.lighthouse.address, members)) as fleet:
        with attack.flood(rate):
            times_ms = measure(fleet, crash, kills)[0]
        false_notices = fleet.false_notices
    report.cases.append(Case.of("crash, under the flood", members, times_ms))
    report.targets.append(Target.at_most("false notifications for measured members", 0, false_notices))


def report_harm(report: Report, attack: Attack, size: RssSampler, frames: int) -> None:
    counters = dict(attack.snapshot().counters)
    report.cases.append(
        Case.of("lighthouse", TRAINERS, [size.first_mib, size.last_mib, size.most_mib], "", "MiB RSS")
    )
    summary = ", ".join(f"{name}: {value}" for name, value in (attack.done | Counter(counters)).items())
    report.cases.append(Case.of("steps of the bystander job", TRAINERS, [attack.job.steps], summary, "steps"))
    targets = report.targets
    targets.append(Target.at_least("hostile frames", frames, attack.sent))
    targets.append(Target.at_most("errors of the lighthouse itself", 0, counters.get(OWN_ERROR, 0)))
    targets.append(Target.at_most("RSS growth, MiB", RSS_GROWTH_MIB_MAX, size.most_mib - size.first_mib))
    targets.append(Target.at_most("steps that the bystander job lost", 0, attack.job.steps_lost))
    targets.append(Target.at_most("false notifications for the bystander job", 0, attack.job.false_notices))


@click.command()
@click.option("--frames", default=1_000_000, show_default=True, help="Number of invalid frames.")
@click.option("--strangers", default=2_000, show_default=True, help="Number of invalid connections.")
@click.option("--storm", default=10_000, show_default=True, help="Connections to close immediately.")
@click.option("--subscribers", default=1_000, show_default=True, help="Subscribers that never read.")
@click.option("--kills", default=40, show_default=True, help="Kills during the flood. 0 skips it.")
@click.option("--members", default=4, show_default=True, help="Members of the job whose trainers are killed.")
@click.option("--rate", default=50_000, show_default=True, help="Frames per second in the flood.")
@click.option("--seed", default=1, show_default=True, help="Seed of the invalid traffic.")
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of tables.")
def main(
    *,
    frames: int,
    strangers: int,
    storm: int,
    subscribers: int,
    kills: int,
    members: int,
    rate: int,
    seed: int,
    as_json: bool,
) -> None:
    """Attack a lighthouse; exit code 1 if a target is missed."""
    report = new_report("fuzz.live")
    with attack_on_a_job(seed) as attack, closing(RssSampler(attack.lighthouse.process)) as size:
        started = time.monotonic()
        attack.everything(frames, strangers, storm, subscribers)
        seconds = [time.monotonic() - started]
        report.cases.append(Case.of("all attacks together", TRAINERS, seconds, "", "s"))
        if kills:
            report_kills(report, attack, kills, members, rate)
        attack.job.await_progress()
        report_harm(report, attack, size, frames)
    report.show(as_json)
    raise SystemExit(not all(target.met for target in report.targets))


if __name__ == "__main__":
    main()
