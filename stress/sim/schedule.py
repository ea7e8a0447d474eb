"""Generate a schedule from a seed: the members, the network conditions and the timed faults.

A schedule lasts at least 20 virtual seconds and has at least three faults, which may overlap. Enough members
always remain for a quorum, so training must resume after the faults.

The exception is a "gentle" schedule, which has two consecutive faults that must not cost any replica a step.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from enum import Enum
from random import Random
from typing import NamedTuple

from procguard.wire.messages import Settings
from stress.sim.gray import GrayFault, GrayKind
from stress.sim.lighthouse import Disk

LENGTH_S = 20.0
FAULTS_MIN, FAULTS_MAX = 3, 8
FIRST_FAULT_S, LAST_FAULT_S = 1.5, 11.0
SIZES = ((150, 2, 4), (40, 5, 8), (9, 9, 16), (1, 17, 64))
"""(weight, minimum, maximum) member counts. Most faults need few members, and large runs are slow."""
LEASES_S = (0.0, 2.0, 5.0, 45.0)
"""Standing leases: none, one that ends within a fault, one that ends within a run, and the default."""
OTHER_LEASE = 0.3
"""The probability that the lighthouse restarts with a newly drawn standing lease."""
NO_REUSE_PROBABILITY = 0.1
"""The probability that one member cannot reuse a standing quorum."""
STEPS_S = (0.4, 1.0)
QUICK_STEPS_S = (0.02, 0.1)
"""Step times so short that a joining replica's retry spans several, and each heartbeat has a new step."""
QUICK = 0.2
EVALUATES, EVALUATE_EVERY = 0.5, 5
GROUPS = 0.2
COMPARES_DIRECTLY = 0.8
EXTRA_COLLECTIVES = 0.2
GRAY = 0.3
"""The share of schedules, other than gentle ones, that also have a gray failure."""
RANKS_MAX = 3
FEW = 8
"""The maximum member count for short steps or several ranks, both of which are slow to simulate."""
SEVERAL_JOBS = 0.3
JOBS_MAX = 3
MEMBERS_A_JOB_MIN = 2
GENTLE = 0.2
"""The fraction of schedules that are gentle, so that no step may be lost."""
GENTLE_AT_S = (6.0, 18.0)
PARTITION_S_MIN = 1.3
"""A partition shorter than the heartbeat timeout could let one member return in time and another not."""
GENTLE_S = 2.0
"""The maximum duration of a gentle fault. A replica joins, heals and asks again in the meantime."""

ALONE, WITH_ITS_JOB = ("", "drain"), ("job", "drain job")
"""Ways to leave: a signal to one rank or an operator's drain, for one group or the whole job."""
UNANNOUNCED = "at the end of its loop"
"""Leaving without announcement, which costs groups of several ranks a step."""

EDITED = "with an edited script"
"""The mode of a crash whose first restart calls other collectives than its peers."""
OLDEST = "the trainer's own"
"""The mode that blocks the trainer's own connection instead of a random one."""
KILLED_WHEN = ("at once", "while sending", "before persisting", "after persisting")


class Kind(Enum):
    CRASH = "crash"
    MASS_CRASH = "mass crash"
    VANISH = "vanish"
    GONE = "remove permanently"
    LEAVE = "leave"
    STOP = "stop the trainer"
    STOP_BOTH = "stop trainer and listener"
    PAUSE = "pause 300 ms"
    HANG = "hang"
    EXTRA_COLLECTIVE = "call one collective too many"
    LISTENER = "kill the listener"
    SHRINK = "request shrink-only quorums"
    PARTITION = "partition"
    FLAP = "flapping partition"
    CUT = "cut connections"
    HOLD = "block one connection"
    NOTICE_LOSS = "drop notifications"
    LIGHTHOUSE_KILL = "kill the lighthouse"
    LIGHTHOUSE_PAUSE = "stop the lighthouse"


WEIGHTS = {
    Kind.CRASH: 10,
    Kind.MASS_CRASH: 4,
    Kind.VANISH: 4,
    Kind.GONE: 3,
    Kind.LEAVE: 6,
    Kind.STOP: 5,
    Kind.STOP_BOTH: 5,
    Kind.PAUSE: 5,
    Kind.HANG: 4,
    Kind.LISTENER: 8,
    Kind.SHRINK: 3,
    Kind.PARTITION: 8,
    Kind.FLAP: 4,
    Kind.CUT: 8,
    Kind.HOLD: 8,
    Kind.NOTICE_LOSS: 8,
    Kind.LIGHTHOUSE_KILL: 14,
    Kind.LIGHTHOUSE_PAUSE: 4,
}


class Fault(NamedTuple):
    """One injected fault.

    Attributes:
        length_s: Its duration, or the delay before the killed process restarts.
        amount: A fraction, a frame count or a period, depending on the kind.
        mode: The variant of the kind.
    """

    at: float
    kind: Kind
    who: tuple[str, ...]
    length_s: float
    amount: float
    mode: str

    def __str__(self) -> str:
        whom = " of " + ", ".join(self.who) if self.who else ""
        mode = f" ({self.mode})" if self.mode else ""
        return f"{self.kind.value}{whom}{mode}, {self.length_s:.2f} s, {self.amount:.3g}"


@dataclass(frozen=True)
class Schedule:
    """All inputs of a run. ``seed`` also seeds every random choice within it."""

    seed: int
    names: tuple[str, ...]
    min_replicas: int
    settings: Settings
    step_s: float
    timeout_s: float
    quorum_timeout_s: float
    progress_timeout_s: float
    delay_s: float
    jitter_s: float
    loss: float
    faults: tuple[Fault, ...]
    length_s: float = LENGTH_S
    never_reuse: tuple[str, ...] = ()
    """Members that request a quorum for each step, as a trainer without a listener does."""
    check_state_every: int = 5
    evaluate_every: int = 0
    """The number of steps between evaluations, or 0 for none."""
    is_gentle: bool = False
    """Whether no fault may cost or delay a step."""
    jobs: int = 1
    ranks: int = 1
    """The number of ranks per replica."""
    next_lease_s: float | None = None
    """The standing lease after a lighthouse restart, if it changes."""
    gray: GrayFault | None = None
    compares_directly: bool = False
    """Whether the process group compares state checksums. Otherwise, each comparison requests a quorum."""

    @property
    def longest_lease_s(self) -> float:
        """The longest standing lease that any member may have."""
        return max(self.settings.standing_lease_s, self.next_lease_s or 0.0)

    @property
    def only_hangs(self) -> bool:
        """Whether the only fault is one hang, of a member that the job can spare."""
        can_spare = len(self.names) // self.jobs > self.min_replicas
        return can_spare and self.gray is None and [fault.kind for fault in self.faults] == [Kind.HANG]

    def can_stand(self, name: str) -> bool:
        """Return whether a member can reuse a standing quorum."""
        return name not in self.never_reuse

    def job_of(self, name: str) -> str:
        """Return a member's job ID. All jobs share the lighthouse, and their IDs share a prefix."""
        nth = self.names.index(name) % self.jobs
        return f"train{nth}" if nth else "train"


def schedule_of(seed: int, low: int = 2, high: int = 64) -> Schedule:
    """The schedule of a seed, with ``low`` to ``high`` members."""
    random, standing = Random(f"schedule {seed}"), Random(f"standing {seed}")
    names = tuple([f"m{number:02d}" for number in range(_size(random, low, high))])
    min_replicas = random.randint(1, max(1, (len(names) + 1) // 2))
    settings = Settings(
        heartbeat_interval_s=0.1,
        heartbeat_timeout_s=1.0,
        thread_heartbeat_timeout_s=5.0,
        disconnect_grace_s=0.3,
        join_timeout_s=random.choice([1.0, 2.0, 4.0]),
        standing_lease_s=standing.choice(LEASES_S),
    )
    schedule = Schedule(
        seed=seed,
        names=names,
        min_replicas=min_replicas,
        settings=settings,
        step_s=random.uniform(*STEPS_S),
        timeout_s=4.0,
        quorum_timeout_s=60.0,
        progress_timeout_s=random.choice([0.0, 0.0, 2.0]),
        delay_s=random.choice([0.00005, 0.0005, 0.02]),
        jitter_s=random.choice([0.0001, 0.005, 0.04]),
        loss=random.choice([0.0, 0.0, 0.01]),
        faults=_faults(random, names, min_replicas),
        never_reuse=names[:1] if standing.random() < NO_REUSE_PROBABILITY else (),
        check_state_every=standing.choice([0, 5, 20]),
        compares_directly=Random(f"compares {seed}").random() < COMPARES_DIRECTLY,
    )
    if len(names) >= 2 * MEMBERS_A_JOB_MIN and standing.random() < SEVERAL_JOBS:
        most = min(JOBS_MAX, len(names) // MEMBERS_A_JOB_MIN)
        schedule = replace(schedule, jobs=standing.randint(2, most), min_replicas=1)
    if len(names) <= FEW and standing.random() < QUICK:
        schedule = replace(schedule, step_s=standing.uniform(*QUICK_STEPS_S))
    if len(names) <= FEW and standing.random() < GROUPS:
        schedule = replace(schedule, ranks=standing.randint(2, RANKS_MAX))
    if Random(f"loop {seed}").random() < EVALUATES:
        schedule = replace(schedule, evaluate_every=EVALUATE_EVERY)
    if standing.random() < GENTLE:
        free_ways = ALONE if schedule.ranks > 1 else (*ALONE, UNANNOUNCED)
        return with_stops(gentle(schedule, standing), free_ways)
    schedule = with_stops(schedule, (*ALONE, UNANNOUNCED, *WITH_ITS_JOB))
    if (extra := Random(f"extra {seed}")).random() < EXTRA_COLLECTIVES:
        fault = _fault(extra, Kind.EXTRA_COLLECTIVE, extra.uniform(FIRST_FAULT_S, LAST_FAULT_S), names)
        schedule = replace(
            schedule, faults=tuple(sorted([*schedule.faults, fault], key=lambda each: each.at))
        )
    if (chance := Random(f"gray {seed}")).random() < GRAY:
        schedule = with_gray(schedule, chance.choice(list(GrayKind)), chance)
    if standing.random() < OTHER_LEASE:
        return replace(schedule, next_lease_s=standing.choice(LEASES_S))
    return schedule


def with_gray(schedule: Schedule, gray_kind: GrayKind, random: Random) -> Schedule:
    """Add a gray failure to a schedule. A replica that cannot heal also crashes, so that it must try."""
    victim, peer = random.sample(schedule.names, 2)
    gray = GrayFault(random.uniform(FIRST_FAULT_S, LAST_FAULT_S), gray_kind, victim, peer)
    faults = schedule.faults
    if gray_kind is GrayKind.CANNOT_HEAL:
        faults = tuple(
            sorted([*faults, Fault(gray.at, Kind.CRASH, (victim,), 0.5, 0.0, "")], key=lambda f: f.at)
        )
    return replace(schedule, gray=gray, faults=faults)


def with_stops(schedule: Schedule, ways: tuple[str, ...]) -> Schedule:
    """Assign one of these ways to leave to each departure in the schedule."""
    random = Random(f"stops {schedule.seed}")
    faults = [
        fault._replace(mode=random.choice(ways)) if fault.kind is Kind.LEAVE else fault
        for fault in schedule.faults
    ]
    return replace(schedule, faults=tuple(faults))


def gentle(schedule: Schedule, random: Random) -> Schedule:
    """Return a gentle variant of a schedule, on a reliable network.

    Its faults are lighthouse restarts, full partitions, listener crashes, and members that leave and rejoin.
    """
    faults = []
    for at in GENTLE_AT_S:
        kind = random.choice([Kind.LIGHTHOUSE_KILL, Kind.PARTITION, Kind.LISTENER, Kind.LEAVE])
        some = random.sample(schedule.names, random.randint(1, len(schedule.names) - 1))
        who = schedule.names if kind is Kind.PARTITION else tuple(some)
        mode = {Kind.LIGHTHOUSE_KILL: "at once, own state", Kind.PARTITION: "both"}.get(kind, "")
        least_s = PARTITION_S_MIN if kind is Kind.PARTITION else 0.0
        faults.append(Fault(at + random.random(), kind, who, random.uniform(least_s, GENTLE_S), 0.0, mode))
    return replace(
        schedule,
        settings=schedule.settings._replace(standing_lease_s=LEASES_S[-1]),
        min_replicas=1,
        delay_s=0.0005,
        jitter_s=0.0001,
        loss=0.0,
        progress_timeout_s=0.0,
        faults=tuple(faults),
        never_reuse=(),
        check_state_every=0,
        is_gentle=True,
        gray=None,
    )


def _size(random: Random, low: int, high: int) -> int:
    (_, least, most) = random.choices(SIZES, [weight for weight, _, _ in SIZES])[0]
    return min(max(random.randint(least, most), low), high)


def _faults(random: Random, names: tuple[str, ...], min_replicas: int) -> tuple[Fault, ...]:
    spare = list(names)
    random.shuffle(spare)
    del spare[: max(min_replicas, 2)]  # these members are never removed permanently
    kinds = random.choices(list(WEIGHTS), list(WEIGHTS.values()), k=random.randint(FAULTS_MIN, FAULTS_MAX))
    faults = []
    for kind in kinds:
        at = random.uniform(FIRST_FAULT_S, LAST_FAULT_S)
        if kind is Kind.GONE and not spare:
            kind = Kind.CRASH  # noqa: PLW2901  # no member can be removed
        fault = _fault(random, kind, at, names)
        faults.append(fault._replace(who=(spare.pop(),)) if kind is Kind.GONE else fault)
    return tuple(sorted(faults, key=lambda fault: fault.at))


def _fault(random: Random, kind: Kind, at: float, names: tuple[str, ...]) -> Fault:
    one = (random.choice(names),)
    some = tuple(random.sample(names, random.randint(1, len(names))))
    whole_lighthouse = kind in (Kind.NOTICE_LOSS, Kind.LIGHTHOUSE_KILL, Kind.LIGHTHOUSE_PAUSE)
    many = kind in (Kind.MASS_CRASH, Kind.PARTITION, Kind.CUT, Kind.PAUSE)
    who = () if whole_lighthouse else some if many else one
    lengths = {
        Kind.PAUSE: (0.3, 0.3),
        Kind.PARTITION: (0.1, 3.0),
        Kind.FLAP: (1.0, 4.0),
        Kind.STOP: (0.3, 4.0),
        Kind.STOP_BOTH: (0.3, 4.0),
        Kind.HANG: (1.0, 6.0),
        Kind.SHRINK: (1.0, 6.0),
        Kind.HOLD: (0.5, 4.0),
        Kind.NOTICE_LOSS: (2.0, 8.0),
        Kind.LIGHTHOUSE_KILL: (0.02, 3.0),
        Kind.LIGHTHOUSE_PAUSE: (0.3, 3.0),
    }
    modes = {
        Kind.CRASH: ("killed", "terminated"),
        Kind.GONE: ("crash", "leave", "vanish"),
        Kind.PARTITION: ("up", "down", "both"),
        Kind.FLAP: ("up", "down", "both"),
        Kind.CUT: ("heard", "unheard"),
        Kind.LIGHTHOUSE_PAUSE: ("stop", "suspend"),
        Kind.LIGHTHOUSE_KILL: tuple([f"{when}, {disk.value} state" for disk in Disk for when in KILLED_WHEN]),
    }  # fmt: skip
    amount = random.random()
    if kind is Kind.LIGHTHOUSE_KILL:
        amount = float(random.randint(0, 3 * len(names)))
    length_s = random.uniform(*lengths.get(kind, (0.05, 3.0)))
    return Fault(at, kind, who, length_s, amount, random.choice(modes.get(kind, ("",))))


def mass_crash(members: int, dying: int, seed: int = 1) -> Schedule:
    """Return a schedule in which ``dying`` members crash permanently while the lighthouse is paused.

    The lighthouse then processes all of the failures in one batch.
    """
    base = undisturbed(members, seed)
    deaths = [Fault(12.1, Kind.GONE, (name,), 0.1, 0.0, "crash") for name in base.names[:dying]]
    faults = (
        Fault(12.0, Kind.LIGHTHOUSE_PAUSE, (), 0.5, 0.0, "stop"),
        *deaths,
        Fault(12.2, Kind.NOTICE_LOSS, (), 1.0, 0.5, ""),
    )
    return replace(base, faults=faults, step_s=max(1.0, members / 250), timeout_s=8.0)


def undisturbed(members: int, seed: int = 1) -> Schedule:
    """Return a schedule with a reliable network and no faults."""
    base = replace(gentle(schedule_of(seed, members, members), Random(0)), compares_directly=False)
    return replace(
        base, faults=(), step_s=0.5, check_state_every=5, evaluate_every=0, is_gentle=False, jobs=1, ranks=1
    )


def partitioned(lease_s: float, partition_s: float = 8.0) -> Schedule:
    """Return a schedule in which one member rejoins while the other two are partitioned."""
    base = undisturbed(3)
    faults = (
        Fault(4.0, Kind.LEAVE, base.names[2:], 3.0, 0.0, ""),
        Fault(6.5, Kind.PARTITION, base.names[:2], partition_s, 0.0, "both"),
    )
    settings = base.settings._replace(standing_lease_s=lease_s, join_timeout_s=1.0)
    return replace(base, faults=faults, settings=settings, check_state_every=0, length_s=12.0 + partition_s)


def one_hangs() -> Schedule:
    """Return a schedule in which one of three members hangs until its peers' collective times out."""
    base = undisturbed(3)
    settings = base.settings._replace(join_timeout_s=15.0)
    return replace(base, faults=(Fault(6.0, Kind.HANG, base.names[:1], 5.5, 0.0, ""),), settings=settings)


def long_hang(members: int, seed: int = 1) -> Schedule:
    """Return a schedule in which one member hangs for four timeouts. The join timeout is as long as one."""
    base = undisturbed(members, seed)
    random = Random(f"hang {seed}")
    hang = Fault(
        random.uniform(6.0, 9.0), Kind.HANG, (random.choice(base.names),), 4 * base.timeout_s, 0.0, ""
    )
    return replace(base, faults=(hang,), settings=base.settings._replace(join_timeout_s=base.timeout_s))


def edited_restart(members: int, seed: int = 1) -> Schedule:
    """Return a schedule in which one member crashes, and restarts from an edited script."""
    base = undisturbed(members, seed)
    random = Random(f"edit {seed}")
    crash = Fault(random.uniform(6.0, 9.0), Kind.CRASH, (random.choice(base.names),), 0.5, 0.0, EDITED)
    return replace(base, faults=(crash,))
