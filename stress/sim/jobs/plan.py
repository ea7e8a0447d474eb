"""Derives a job from a seed: its layout, its training script and its faults."""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from math import inf
from random import Random
from typing import NamedTuple

from procguard.wire.messages import Settings

QUORUM_TIMEOUT_S = 120.0
"""Like the other timeouts here, it is shorter than the default to speed up the simulation."""
LAYOUTS = {(2, 1): 5, (3, 1): 2, (1, 1): 1, (2, 2): 5, (3, 3): 1, (1, 2): 2, (2, 4): 3}
"""Sampling weights by (replicas, nodes)."""
LENGTHS_S = {(0.2, 4.0): 62, (4.0, 12.0): 22, (12.0, 35.0): 12, (35.0, 0.8 * QUORUM_TIMEOUT_S): 4}
"""Sampling weights by the (minimum, maximum) duration of a fault."""


class Kind(Enum):
    KILL_RANK = "kill a rank"
    KILL_ALL_RANKS = "kill all ranks"
    KILL_AGENT = "kill an agent"
    KILL_LAUNCHER = "kill a launcher"
    KILL_NODE = "power off a node"
    KILL_LIGHTHOUSE = "kill the lighthouse"
    PAUSE_SOME = "pause some processes"
    PAUSE_REPLICA = "pause the ranks of a replica"
    PAUSE_ALL_RANKS = "pause all ranks"
    PAUSE_NODE = "pause a node"
    PAUSE_ALL_NODES = "pause all nodes"
    PAUSE_EVERYTHING = "pause all nodes and the lighthouse"
    PAUSE_LIGHTHOUSE = "pause the lighthouse"
    HOLD_CONNECTIONS = "hold all connections to the lighthouse"
    RESET_CONNECTIONS = "reset all connections to the lighthouse"
    PARTITION = "cut a node off from the lighthouse"
    DRAIN = "drain a replica"
    STOP_JOB = "drain the whole job"
    SIGNAL = "send SIGTERM to all launchers"


WEIGHTS = dict.fromkeys(Kind, 2) | {Kind.KILL_RANK: 7, Kind.KILL_LIGHTHOUSE: 4, Kind.PARTITION: 4}
WEIGHTS |= {Kind.STOP_JOB: 1, Kind.SIGNAL: 1, Kind.KILL_LAUNCHER: 1, Kind.KILL_NODE: 1}


class Start(Enum):
    """How the nodes of a job find their lighthouse, if it can move."""

    ADDRESS = "--master-addr and --checkpoint-dir"
    SCRIPT = "--master-addr, and checkpoint_dir in the script"
    DIRECTORY = "only --checkpoint-dir"


class HostKind(Enum):
    """Faults for jobs whose lighthouse can move. The *holder* is the node that hosts it at the time."""

    LOSE = "power off the holder"
    REPLACE = "power off and replace the holder"
    RESTART = "kill and restart the holder's launcher"
    FREEZE = "freeze the holder"
    FREEZE_LAUNCHER = "freeze the holder's launcher"
    CUT = "cut the holder off from the other nodes"
    CUT_WITH_STORAGE = "cut the holder off from the other nodes and from storage"
    CUT_ONE_WAY = "drop the packets either to or from the holder"
    SLOW_STORAGE = "slow down storage"
    HUNG_STORAGE = "hang storage"
    BROKEN_STORAGE = "make storage return errors"
    SHRINK = "power off a node of a complete replica"
    SHRINK_BY_KILL = "kill a launcher of a complete replica"
    PREEMPT = "send SIGTERM to the holder's launcher"
    PREEMPT_OTHER = "send SIGTERM to the launcher of another node that trains"
    FULL_STORAGE = "fill up storage"
    COPY = "start a launcher on a copy of the directory"


STORAGE_KINDS = (HostKind.SLOW_STORAGE, HostKind.HUNG_STORAGE, HostKind.BROKEN_STORAGE, HostKind.FULL_STORAGE)
SHRINK_KINDS = (HostKind.SHRINK, HostKind.SHRINK_BY_KILL)
"""The node is never replaced. Only ``shrinking_plan_of`` draws these."""
SHRINKING_LAYOUTS = {(2, 4): 6, (3, 6): 1, (2, 6): 1}
HOSTED_SHARE = 0.6
"""The share of multi-node jobs whose lighthouse can move."""
HOSTED_LAYOUTS = {(2, 2): 6, (3, 3): 4, (1, 2): 1, (2, 4): 1}
HOST_WEIGHTS = {each: 2 for each in HostKind if each not in SHRINK_KINDS}
HOST_WEIGHTS |= {HostKind.LOSE: 5, HostKind.CUT_WITH_STORAGE: 4}
HOST_WEIGHTS |= {HostKind.PREEMPT: 0, HostKind.PREEMPT_OTHER: 0}  # random jobs may have no node to spare
HOST_WEIGHTS |= {HostKind.FULL_STORAGE: 0, HostKind.COPY: 0}  # ``overlapping_plan_of`` draws these
HOST_LENGTHS_S = {(0.2, 8.0): 25, (8.0, 14.0): 35, (14.0, 28.0): 35, (28.0, 75.0): 5}
"""Many faults end at about the time of a takeover."""


class Fault(NamedTuple):
    """A fault that begins ``delay_s`` after the first commit of ``step``, or after the launch if that is 0.

    Attributes:
        length_s: how long it lasts, or the time until a killed launcher or lighthouse is restarted.
        target: the seed for choosing the affected processes.
    """

    kind: Kind | HostKind
    step: int
    delay_s: float = 0.0
    length_s: float = 0.0
    target: int = 0

    def __str__(self) -> str:
        return f"{self.kind.value}, {self.length_s:.2f} s"


class Script(NamedTuple):
    """The behavior of a simulated training script, which uses the API as documented.

    Attributes:
        stops_early_at: the step after which it breaks out of its loop, or 0 for none.
        save_every: the steps between checkpoints, from which it resumes. 0 saves only at the end.
        start_s: the longest time before it creates its Manager.
        save_s: the time to save the final checkpoint, before ``shutdown()``.
        exit_s: the longest time between ``shutdown()`` and its exit.
        stop_scope: "group" or "job" to stop gracefully on SIGTERM, or empty to be terminated by it.
        stopped_exit_code: its exit code after a requested stop.
    """

    steps: int = 8
    stops_early_at: int = 0
    save_every: int = 0
    start_s: float = 0.5
    save_s: float = 0.1
    exit_s: float = 0.1
    calls_shutdown: bool = True
    stop_scope: str = ""
    stopped_exit_code: int = 0


@dataclass(frozen=True)
class JobPlan:
    """All inputs of a simulated job. It also implements ``member.Plan`` for the trainers.

    Attributes:
        workers: the number of workers per replica on each node.
        is_embedded: the launcher of node 0 runs the lighthouse.
        shares_launch_id: the scheduler gives all nodes of a launch one ID.
        launches_again: the job is started a second time after its end, with an empty checkpoint directory.
        start: None if the lighthouse cannot move.
        spares: the number of extra nodes.
    """

    seed: int
    replicas: int = 2
    nodes: int = 1
    workers: int = 1
    is_embedded: bool = False
    shares_launch_id: bool = False
    launches_again: bool = False
    script: Script = Script()  # noqa: RUF009  # immutable
    faults: tuple[Fault, ...] = ()
    settings: Settings = Settings(0.5, 2.0, 5.0, 0.5, 10.0, 45.0)  # noqa: RUF009
    min_replicas: int = 1
    step_s: float = 0.5
    timeout_s: float = 10.0
    quorum_timeout_s: float = QUORUM_TIMEOUT_S
    progress_timeout_s: float = 0.0
    check_state_every: int = 0
    evaluate_every: int = 0
    start: Start | None = None
    spares: int = 0

    @property
    def ranks(self) -> int:
        return self.workers * max(1, self.nodes // self.replicas)

    def can_stand(self, name: str) -> bool:
        return True

    def job_of(self, name: str) -> str:
        return "train"


def plan_of(seed: int) -> JobPlan:
    """Return the job of a seed."""
    plan, random = fixed_plan_of(seed), Random(f"hosting {seed}")
    return _with_hosting(plan, random) if plan.nodes > 1 and random.random() < HOSTED_SHARE else plan


def fixed_plan_of(seed: int) -> JobPlan:
    """Return a job whose lighthouse cannot move."""
    random = Random(f"job {seed}")
    ((replicas, nodes),) = random.choices(list(LAYOUTS), list(LAYOUTS.values()))
    script = _script(random)
    faults = [_fault(random, script.stops_early_at or script.steps) for _ in range(random.randint(1, 4))]
    faults = _shortened(faults, 0.8 * QUORUM_TIMEOUT_S)
    if faults[0].kind in (Kind.KILL_LAUNCHER, Kind.KILL_NODE) and random.random() < 0.3:
        faults[0] = faults[0]._replace(length_s=inf)
    return JobPlan(
        seed,
        replicas,
        nodes,
        workers=random.choice([1, 2] if nodes <= replicas else [1, 1, 1, 1, 2]),
        is_embedded=random.random() < 0.4,
        shares_launch_id=random.random() < 0.5,
        launches_again=random.random() < 0.2,
        script=script,
        faults=tuple(faults),
        settings=JobPlan.settings._replace(standing_lease_s=random.choice([0.0, 5.0, 5.0, 45.0])),
        step_s=random.choice([0.3, 0.6, 1.0]),
    )


def shrinking_plan_of(seed: int) -> JobPlan:
    """Return a job in which every replica loses a node, so that it can finish only by regrouping."""
    plan, random = fixed_plan_of(seed), Random(f"shrinking {seed}")
    ((replicas, nodes),) = random.choices(list(SHRINKING_LAYOUTS), list(SHRINKING_LAYOUTS.values()))
    spares, step = random.choice([0, 0, 0, 1]), random.randint(4, 8)
    faults = [
        Fault(random.choice(SHRINK_KINDS), step, random.uniform(0.0, 4.0), inf, random.getrandbits(32))
        for _ in range(replicas + spares)
    ]
    if random.random() < 0.5:  # at about the time of the regrouping
        kind = random.choice([HostKind.FREEZE, HostKind.FREEZE_LAUNCHER, HostKind.CUT, HostKind.RESTART])
        faults.append(Fault(kind, step, random.uniform(10.0, 30.0), random.uniform(1.0, 25.0)))
    return replace(
        plan,
        replicas=replicas,
        nodes=nodes,
        workers=1,
        is_embedded=True,
        shares_launch_id=True,
        launches_again=False,
        script=plan.script._replace(steps=step + 24, stops_early_at=0, start_s=0.5),
        faults=tuple(faults),
        start=Start.DIRECTORY,
        spares=spares,
    )


def overlapping_plan_of(seed: int) -> JobPlan:
    """Return a job in which a node's loss or preemption and another fault begin within two seconds."""
    plan, random = fixed_plan_of(seed), Random(f"overlapping {seed}")
    departures = [HostKind.LOSE, HostKind.SHRINK, HostKind.PREEMPT, HostKind.PREEMPT_OTHER]
    kinds = random.choice(departures), random.choice([*departures, *STORAGE_KINDS, HostKind.COPY])
    (nodes, spares), step = random.choice([(2, 1), (3, 0), (3, 1)]), random.randint(14, 18)
    faults = [
        Fault(kind, step, random.uniform(0.0, 2.0), random.uniform(5.0, 40.0), random.getrandbits(32))
        for kind in kinds
    ]
    return replace(
        plan,
        replicas=nodes,
        nodes=nodes,
        workers=1,
        is_embedded=True,
        shares_launch_id=True,
        launches_again=False,
        script=Script(step + 20, save_every=3, stop_scope="group", stopped_exit_code=143),
        faults=tuple(faults),
        start=Start.DIRECTORY,
        spares=spares,
    )


def _with_hosting(plan: JobPlan, random: Random) -> JobPlan:
    ((replicas, nodes),) = random.choices(list(HOSTED_LAYOUTS), list(HOSTED_LAYOUTS.values()))
    start = random.choice([*Start, Start.DIRECTORY])
    spares = random.choice([0, 1, 1, 2]) if start is Start.DIRECTORY else 0
    script = plan.script._replace(steps=plan.script.steps + random.choice([0, 0, 12]))
    last_step, losses_left = script.stops_early_at or script.steps, spares + replicas - 1
    faults: list[Fault] = []
    for kind in random.choices(list(HOST_WEIGHTS), list(HOST_WEIGHTS.values()), k=random.randint(1, 3)):
        (lengths_s,) = random.choices(list(HOST_LENGTHS_S), list(HOST_LENGTHS_S.values()))
        step, delay_s = random.randint(0, last_step), random.random()
        if faults and random.random() < 0.4:  # during the previous fault, or the takeover that it causes
            step, delay_s = faults[-1].step, faults[-1].delay_s + random.uniform(0.0, 16.0)
        losses_left -= kind is HostKind.LOSE
        survivable = HostKind.REPLACE if kind is HostKind.LOSE and losses_left < 0 else kind
        faults.append(Fault(survivable, step, delay_s, random.uniform(*lengths_s), random.getrandbits(32)))
    if random.random() < 0.35:
        faults += [_fault(random, last_step) for _ in range(random.randint(1, 2))]
    return replace(
        plan,
        replicas=replicas,
        nodes=nodes,
        workers=plan.workers if nodes == replicas == 2 else 1,
        is_embedded=True,
        shares_launch_id=plan.shares_launch_id or start is Start.DIRECTORY,
        script=script,
        faults=tuple(_shortened(faults, 0.65 * QUORUM_TIMEOUT_S)),  # takeovers prolong an outage
        start=start,
        spares=spares,
    )


def _shortened(faults: list[Fault], total_s: float) -> list[Fault]:
    """An outage that exceeds the quorum timeout may end the job, and consecutive faults act as one."""
    scale = min(1.0, total_s / sum(each.length_s for each in faults))
    return [each._replace(length_s=scale * each.length_s) for each in faults]


def _script(random: Random) -> Script:
    steps = random.randint(6, 10) * random.choice([1, 1, 2])
    return Script(
        steps,
        stops_early_at=random.choice([0, 0, 0, steps - 2]),
        save_every=random.choice([0, 3]),
        start_s=random.choice([0.5, 0.5, 0.5, 3.0, 15.0]),
        save_s=random.choice([0.1, 0.1, 0.1, 2.0, 14.0]),
        exit_s=random.choice([0.1, 0.1, 0.1, 2.0, 14.0]),
        calls_shutdown=random.random() < 0.85,
        stop_scope=random.choice(["", "", "group", "job"]),
        stopped_exit_code=random.choice([0, 143]),
    )


def _fault(random: Random, last_step: int) -> Fault:
    (kind,) = random.choices(list(WEIGHTS), list(WEIGHTS.values()))
    (lengths_s,) = random.choices(list(LENGTHS_S), list(LENGTHS_S.values()))
    step = random.randint(last_step - 1, last_step) if random.random() < 0.35 else random.randrange(last_step)
    delay_s = random.choice([0.001, 0.5, 1.0, 3.0]) * random.random()
    return Fault(kind, step, delay_s, random.uniform(*lengths_s), random.getrandbits(32))
