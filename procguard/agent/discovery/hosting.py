"""Decides where a launcher finds its job's lighthouse, and when it hosts that lighthouse. Does no I/O.

The *lease* is a sequence of numbered records in the checkpoint directory, and its *holder* hosts the
lighthouse. The holder adds a record every second. Another launcher *contends* for the next number only if the
lighthouse is unreachable and no record has appeared for a while. The holder's lighthouse retires before then
(see ``lighthouse.node_list``). Each launcher uses only its own monotonic clock.

A job starts in one of two ways:

- With a *fixed* address, such as ``--master-addr``. Node 0 starts the lighthouse there, and takes the lease
  once it knows the directory. Other launchers may contend only after they have seen its records, so
  node-local directories cannot split the job. If the lighthouse has moved, a retired one at the fixed address
  still tells arriving launchers the directory.
- Without one. The first launcher to create a record hosts the lighthouse, and the others follow the record.
  They only visit that lighthouse until they have seen a new record. A copy of the directory gets none, so the
  launchers that use it start a job of their own.

``HostingThread`` drives the machine. It reports storage results to ``stored`` and the lighthouse's answers to
``receive``. ``step`` then returns the effects that are due, which ``hosting_types`` defines. A *token*
identifies a launcher, and a lighthouse's *owner* is the launcher that started it. To *visit* a lighthouse is
to query it without joining. Its *epoch* must exceed those of all earlier lighthouses of the job.

``launch`` is a text with the settings that all launchers of a job share. ``job_prefix`` is set only in a job
without replicas, whose rendezvous assigns the node ranks, so its ``node_count`` is 0. A *retired* lighthouse
has lost its lease, and answers only launchers. The *outcome* is how the job has ended.

A launcher that ``is_alone`` is its job's only node, so it writes its lease once and never renews it. A
*newcomer* has no fixed address and has not joined yet. ``is_holder`` refers to the newest record, and
``is_serving`` to the lighthouse: node 0 serves at a fixed address before it holds the lease.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import inf

from msgspec.structs import replace

from procguard.agent.discovery.hosting_types import AccessLease, Effect, Log, Send, Settings, StartLighthouse
from procguard.env import Address, parse_address
from procguard.errors import LighthouseUnreachable, ProcGuardError, RendezvousClosed, UsageError
from procguard.lighthouse.node_list import RENEWALS_REMEMBERED
from procguard.lighthouse.outcome.record import has_succeeded
from procguard.system.deadlines import SuspensionDetector
from procguard.wire.lease_record import LeaseRecord
from procguard.wire.messages import Incarnation
from procguard.wire.node_list_messages import LeaseUpdate, NodeListAnswer, NodeListRequest, Presence
from procguard.wire.outcome_messages import JobOutcome, OutcomeView
from procguard.wire.rendezvous_messages import RunEnd

RENEW_S = 1.0
"""The interval between the holder's records."""
VALID_S = 6.0
"""How long the holder relies on a record, from the start of its write."""
LAPSED_S = 10.0
"""How long other launchers must see no new record before they contend."""
UNREACHABLE_S = 7.0
"""How long the lighthouse must be silent before a launcher contends. See ``node_list.SILENT_S``."""
NEWCOMER_DELAY_S = 1.5
"""Launchers that are not part of the job yet contend later, because the others know its outcome."""
RENEWALS_MISSED_MAX = RENEWALS_REMEMBERED // 2
"""A launcher that was cut off for more renewals must not contend, because the lighthouse forgets it."""
RECORDS_MISSING_MAX = 2
"""A directory that lacks more of its holder's records may be a copy. If it is not, contending fails."""
EPOCH_MARGIN = 600_000
"""A successor skips this many epochs, to pass any that its predecessor used but did not record."""
ASK_S = 0.5
FAST_ASK_S = 0.1
"""The interval between requests until the launcher has joined. ``ASK_S`` applies afterward."""
READ_S = 5.0
FAST_READ_S = 0.25
"""The interval between reads of the lease. ``READ_S`` is added while the holder's lighthouse answers."""
CONFLICT_S = 15.0
"""How long another job, or another node with this rank, gets to exit before this launcher reports it."""
OUTCOME_RECORDED_S = 4.0
"""A job that has just ended records its outcome within this time. One that does not is still training."""
WAITING_LOG_S = 10.0
DEPENDS_ON_NODE_0 = (
    "The job depends on this node, which hosts the lighthouse, unless all nodes share a checkpoint directory "
    "(--checkpoint-dir, or checkpoint_dir in the script)"
)


def without_command(launch: str) -> str:
    """Remove the quoted command from a launch's description. Earlier releases include the arguments."""
    return re.sub(r""", command (['"]).*\1 #""", ", command #", launch)


def _is_success(outcome: OutcomeView | None) -> bool:
    return outcome is not None and has_succeeded(outcome.departures)


class Hosting:
    """One launcher's state machine. Feed it events, and call ``step`` at least every ``interval_s``.

    Attributes:
        address: where this node's processes find the lighthouse.
        job: ``LeaseRecord.job``. It is "home" for every job with a fixed address. For other jobs, it is
            empty until this launcher has joined.
        has_joined: whether this launcher is part of the job, possibly as a spare.
        rank: this launcher's node rank, or None.
        is_serving: whether this launcher's lighthouse is the job's.
        answer: the lighthouse's last answer.
        outcome: how the job has ended, or None.
        inherited_outcome: the outcome that a lighthouse left in the lease.
        error: why this launcher must exit, or None.
        held_step: ``NodeListRequest.step``, which the node's loop sets.
    """

    def __init__(self, settings: Settings, directory: str, now: float) -> None:
        self.address = settings.fixed_address
        self.job = "" if settings.fixed_address is None else "home"
        self.has_joined = False
        self.is_serving = settings.hosts_fixed_address
        self.rank: int | None = None
        self.answer: NodeListAnswer | None = None
        self.outcome: OutcomeView | None = None
        self.inherited_outcome: OutcomeView | None = None
        self.error: ProcGuardError | None = None
        self.held_step = 0
        self.token = settings.token
        self._settings = settings
        self._directory = directory
        self._presence = Presence.PRESENT
        self._suspensions = SuspensionDetector(now, 2.0)
        self._init_lease(now)
        self._init_contact(settings, now)

        # This launcher's own lighthouse
        self._own_address = settings.fixed_address if settings.hosts_fixed_address else None
        self._needs_start = False
        self._start_at = now
        self._started_after_epoch = 0
        self._predecessor = ""
        """The holder that this launcher has replaced."""

        # Why this launcher is waiting
        self._waiting_since = now
        self._conflict = ""
        self._conflict_since = inf
        self._was_doubted = False
        """Whether the lighthouse last took this launcher for one of another job."""
        self._log_waiting_at = now + WAITING_LOG_S
        self._logs: list[str] = []
        self._logged: set[str] = set()

    def _init_lease(self, now: float) -> None:
        """Initialize what this launcher knows about the lease and its storage."""
        self._record: LeaseRecord | None = None
        """The newest record that this launcher has read."""
        self._seen_at = now
        """When ``_record`` was first read."""
        self._writing: LeaseRecord | None = None
        """The record that the pending ``AccessLease`` appends, or None for a read."""
        self._valid_until: float | None = None
        """When this launcher's own lease lapses, if it has one that needs renewal."""
        self._has_read = False
        self._is_shared = False
        """Whether most nodes have found each other through the directory, so it is not node-local."""
        self._has_seen_holder = False
        """Whether this launcher has held the lease, or has had an answer from the holder's lighthouse."""
        self._has_seen_running = False
        """Whether the lease has shown the job before its end. If not, its outcome is an earlier launch's."""
        self._access_began_at: float | None = None
        """When the pending ``AccessLease`` began."""
        self._next_access_at = now
        self._contend_at = now

        # Storage errors
        self._failing_since = inf
        """The first failure to write a record, or to read any, since the holder last changed."""
        self._problem = ""
        self._problem_since = inf
        self._problem_at = -inf
        """The last storage error, and when the errors of its outage began and ended."""

    def _init_contact(self, settings: Settings, now: float) -> None:
        """Initialize what this launcher knows about the job's lighthouse."""
        self._may_join = settings.fixed_address is not None
        """Whether the user or a new record has shown that ``address`` is that of this launcher's job."""
        self._grant: Incarnation | None = None
        """Identifies the lighthouse's assignment of ``rank``, which a successor then honors."""
        self._epoch = 0
        self._next_request_at = now
        self._contact_at = now
        """When ``answer`` arrived."""
        self._contact_number = 0
        """The number of the newest record at ``_contact_at``."""
        self._holder_answered_at = -inf
        self._owner_met_at = -inf
        """When the current owner's lighthouse first answered."""
        self._other_holder_heard_at = now
        """The time of the last record or answer of a holder other than this launcher."""
        self._run_outcome: OutcomeView | None = None
        """How this launcher's rendezvous has ended, in a job without replicas."""

    # --- queries

    @property
    def interval_s(self) -> float:
        return FAST_READ_S if self.has_joined and self._access_began_at is None else FAST_ASK_S / 2

    @property
    def is_holder(self) -> bool:
        record = self._record
        return record is not None and record.holder == self._settings.token and not record.is_released

    @property
    def awaits_recorded_success(self) -> bool:
        """Whether the job has a lease that other nodes rely on, and that does not show a success yet."""
        record = self._record
        if (
            record is None
            or self._settings.is_alone
            or not (self._has_seen_holder and self._is_own_job(record))
        ):
            return False
        return not _is_success(record.outcome)

    def has_job_exited(self, now: float) -> bool:
        """Return whether the job has ended, and the launchers that trained have exited."""
        is_silent = self.inherited_outcome is not None or now - self._contact_at > LAPSED_S
        return self.outcome is not None and (is_silent or self.answer is None or not self.answer.ranked)

    def may_train(self, now: float) -> bool:
        """Return whether the lease has confirmed ``address``, so that the workers may use it."""
        record = self._record
        answer = self.answer
        if now - self._failing_since > LAPSED_S + NEWCOMER_DELAY_S:
            return True  # an unusable directory must not block the workers indefinitely
        if self.is_holder:
            # A higher epoch shows that the answer is from the lighthouse that was started last.
            return not self._needs_start and answer is not None and answer.epoch > self._started_after_epoch
        # No launcher of this job holds the lease. Wait only for the first read, and for this node's own
        # attempt to take the lease, which may restart its lighthouse.
        if record is None or (record.holder and not self._is_own_job(record)) or record.is_released:
            return self._has_read and not (self.is_serving and self._writing)
        is_confirmed = answer is not None and answer.owner == record.holder
        # A node 0 that started later also takes an abandoned lease later, and then restarts its lighthouse.
        waited_s = now - max(self._seen_at, self._owner_met_at)
        return is_confirmed or (not self.is_serving and waited_s > LAPSED_S + NEWCOMER_DELAY_S)

    @property
    def launch(self) -> str:
        """The description that all launchers of the job share."""
        return self._settings.launch

    def _adopt_description(self, record: LeaseRecord) -> None:
        """Keep the description of a running job that an earlier release began, whose launchers compare it."""
        is_running = not record.is_released and record.outcome is None
        if is_running and not self.job and without_command(record.launch) == self.launch:
            self._settings = self._settings._replace(launch=record.launch)

    def _is_own_job(self, record: LeaseRecord) -> bool:
        return record.launch == self._settings.launch and self.job in ("", record.job)

    def _is_behind(self, record: LeaseRecord) -> bool:
        """Return whether the holder of ``record`` seems to write its newer records to another directory."""
        answer = self.answer
        if self._may_join or answer is None or answer.owner != record.holder:
            return False
        return answer.lease_number > record.number + RECORDS_MISSING_MAX

    def _missed_outcome(self) -> OutcomeView | None:
        """Return the outcome that another launcher has recorded for this launcher's rendezvous."""
        record = self._record
        if record is None or not (self._settings.job_prefix and self.has_joined and self._has_seen_running):
            return None
        return record.outcome if self._is_own_job(record) and record.holder != self.token else None

    # --- events

    def directory_named(self, directory: str) -> None:
        """Record the checkpoint directory that this node's workers use."""
        if not self._directory or not (self._has_seen_holder or self._access_began_at is not None):
            self._directory = directory

    def run_ended(self, end: RunEnd, now: float) -> None:
        """Record the end of the rendezvous, which the lighthouse may forget before this launcher asks."""
        outcome = JobOutcome.FINISHED if end is RunEnd.SUCCEEDED else JobOutcome.FAILED
        self._run_outcome = OutcomeView(outcome, is_final=True)
        self._next_access_at = now

    def leave(self, presence: Presence, now: float) -> None:
        """Leave the job. A holder keeps the lease until ``release``."""
        self._presence = presence
        self._next_request_at = now
        self.rank = None

    def release(self) -> AccessLease | None:
        """Return the last effect, for a launcher that has stopped its lighthouse."""
        if not self.is_holder:
            return None
        return AccessLease(self._directory, replace(self._next_record(), is_released=True))

    def lighthouse_failed(self, text: str, now: float) -> None:
        """Stop renewing the lease, so that another launcher takes over."""
        self.is_serving = False
        self._contend_at = now + 2 * LAPSED_S
        self._logs.append(f"This node cannot host the job: {text}")
        if not self.has_joined:
            self.error = UsageError(text)

    def storage_failed(self, text: str, now: float, *, may_pass: bool = True) -> None:
        """Handle a failed ``AccessLease``. ``may_pass`` means that the error may be temporary."""
        if self._writing is not None or self._record is None:
            self._failing_since = min(self._failing_since, now)
        self._note_outage(text, now)
        self._access_began_at = None
        self._writing = None
        self._next_access_at = now + RENEW_S
        if self.address is None and may_pass:
            self._log_once(f"Cannot use {self._directory}: {text}. Retrying")
        elif not (may_pass or self.has_joined or self._settings.fixed_address):
            self.error = UsageError(f"--checkpoint-dir: cannot use {self._directory!r}: {text}")
        elif not self._settings.is_alone:
            self._log_once(
                f"Cannot use the lease in {self._directory}: {text}. Until that is fixed, the job depends on "
                "the node that hosts the lighthouse"
            )

    def _note_outage(self, problem: str, now: float) -> None:
        began_at = now if self._access_began_at is None else self._access_began_at
        if began_at - self._problem_at > LAPSED_S:
            self._problem_since = began_at
        self._problem = f"cannot use the lease in {self._directory}: {problem}"
        self._problem_at = now

    def stored(self, record: LeaseRecord | None, now: float) -> None:
        """Handle the newest record, as read at the end of an ``AccessLease``.

        If the access was a write, it has won the lease only if the newest record is now this launcher's.
        Otherwise the record belongs to another job, has been released, or names a lighthouse to follow.
        """
        began_at = self._access_began_at
        written = self._writing
        before = self._record
        if began_at is not None and now - began_at > VALID_S:
            self._note_outage("the storage did not respond", now)
        was_empty = self._has_read and before is None
        self._access_began_at = None
        self._writing = None
        self._has_read = True
        if record is None:  # the directory is new, or was deleted
            return
        if not record.holder and before is not None:
            # No file was readable, as when all were pruned during a slow read. That is not another job.
            is_newer = record.number > before.number
            written = None
            record = replace(before, number=record.number, is_released=False) if is_newer else before
        self._adopt_description(record)
        self._record = record
        self._is_shared = self._is_shared or record.is_shared
        self._has_seen_running |= (
            self._is_own_job(record) and not record.is_released and record.outcome is None
        )
        has_advanced = before is not None and (before.number, before.holder) != (record.number, record.holder)
        if has_advanced or before is None:
            self._seen_at = now
            if not self.is_holder:
                self._other_holder_heard_at = now
        if before is None or before.holder != record.holder:
            self._failing_since = inf
            self._holder_answered_at = -inf
            self._next_request_at = now
        if self.is_holder:
            if written is not None and written.number == record.number and began_at is not None:
                self._hold(record, before, began_at, now)
        elif not self._is_own_job(record):
            self._valid_until = None
            self.is_serving &= bool(self.job)
            if has_advanced and self.address is None:
                where = f"--checkpoint-dir {self._directory!r} is in use by another job, on {record.host}"
                is_settled = now - self._conflict_since >= OUTCOME_RECORDED_S and record.outcome is None
                self._note_conflict(
                    self._describe_other_launch(where, record.launch),
                    record.outcome,
                    now,
                    is_urgent=is_settled,
                )
        elif record.is_released:
            self._inherit(record, now, has_advanced=has_advanced)
        elif has_advanced or not self.job:
            # Only a record that appeared while this launcher was watching proves that the directory is not a
            # copy.
            self._may_join |= has_advanced or was_empty
            self._follow(record, now)

    def _inherit(self, record: LeaseRecord, now: float, *, has_advanced: bool) -> None:
        """Take the job's outcome from a record with which the holder has released the lease."""
        is_followed = has_advanced and not self.is_serving and record.address == str(self.address)
        if self.has_joined and (self._has_seen_holder or is_followed):
            self.outcome = record.outcome or self.outcome
            self.inherited_outcome = record.outcome
            if has_advanced and _is_success(record.outcome):
                self._contend_at = now + RENEW_S  # a node that only awaited this record needs no lighthouse

    def _hold(self, record: LeaseRecord, before: LeaseRecord | None, began_at: float, now: float) -> None:
        """Handle this launcher's successful write of ``record``, which renews or takes the lease."""
        is_alone = self._settings.is_alone
        is_renewal = before is not None and before.holder == record.holder
        if before is not None and self._is_behind(before):
            self._log_once(f"{self._directory} is a copy of a running job's directory. Starting another job")
        self._may_join = True
        if is_renewal and self._valid_until is not None and now > self._valid_until:
            # A contender's unfinished file reads as this renewal. Outwait the lease that it could have.
            self._start_at = now + VALID_S
        if before is not None and not (is_renewal or is_alone) and self._is_own_job(before):
            # A new one at the fixed address lacks its predecessor's epoch, and would not wait for replicas.
            self._needs_start |= before.outcome is None
            self._predecessor = before.holder
            # The holder may have been lost before it told ``node.machine`` of the job's success.
            if self.has_joined:
                for outcome in (before.outcome, self.outcome):
                    if _is_success(outcome):
                        self.inherited_outcome = outcome
        self._valid_until = None if is_alone else began_at + VALID_S
        self._has_seen_holder = True
        self._own_address = parse_address(record.address)
        self._next_request_at = -inf
        if not self.is_serving:
            self.is_serving = True
            self._needs_start = True
            self.address = self._own_address
            if self.has_joined:
                self._logs.append(
                    "Took over the lighthouse on this node. Inspect it with: procguard status "
                    f"--checkpoint-dir {self._directory}"
                )

    def _follow(self, record: LeaseRecord, now: float) -> None:
        """Switch to the lighthouse that another launcher's record names."""
        address = parse_address(record.address)
        self.is_serving = False
        if address != self.address:
            if self.has_joined:
                self._logs.append(f"The lighthouse is now on {record.host}, at {address}")
            self.address = address
            self._next_request_at = now

    def receive(self, address: Address, answer: NodeListAnswer, now: float) -> None:
        """Handle an answer, which may also come from a retired lighthouse or from another job's."""
        settings = self._settings
        record = self._record
        if answer.launch != settings.launch:
            if address == self.address == settings.fixed_address and not self.has_joined:
                where = f"the lighthouse at {address} belongs to another job"
                self._note_conflict(self._describe_other_launch(where, answer.launch), answer.outcome, now)
            return
        self._directory = self._directory or answer.directory
        if record is not None and answer.owner == record.holder != settings.token:
            self._other_holder_heard_at = now
        if answer.is_retired:
            # This launcher's lighthouse has retired because a renewal was late. ``_start`` replaces it once
            # the lease is valid again.
            is_current = answer.owner == settings.token and answer.epoch > self._started_after_epoch
            if self.is_serving and is_current:
                self._needs_start = True
                self._predecessor = ""
            if self._needs_start and self._valid_until is not None and now > self._valid_until:
                self._log_once(
                    f"The lighthouse has paused: this node cannot renew the lease in {self._directory}, and "
                    "a silent node may take over. The job continues once the storage works"
                )
            return
        if record is not None and answer.owner == record.holder and self._is_own_job(record):
            self._holder_answered_at = now
            self._has_seen_holder = True
            if address != self.address and not record.is_released:
                self._follow(record, now)
                return
        elif address != settings.fixed_address and answer.owner != settings.token:
            return  # another launch has reused the address of a lost lighthouse
        if address == self.address:
            self._accept(answer, now)

    def _accept(self, answer: NodeListAnswer, now: float) -> None:
        """Apply an answer of the job's current lighthouse: join if possible, and update the node rank."""
        settings = self._settings
        record = self._record
        if self.answer is None or self.answer.owner != answer.owner:
            self._owner_met_at = now
        self.answer = answer
        self._contact_at = now
        self._epoch = max(self._epoch, answer.epoch)
        self._contact_number = max(answer.lease_number, record.number if record else 0)
        if not self._may_join:
            return
        # More than half of the nodes, and at least two, have found this lighthouse through the directory.
        self._is_shared |= settings.fixed_address is None and 2 * answer.present > max(settings.node_count, 2)
        if self._presence is not Presence.PRESENT:
            # The lighthouse forgets a rendezvous once its nodes have left.
            self.outcome = answer.outcome or (self.outcome if settings.job_prefix else None)
            return
        if answer.problem:
            fix = "Use a unique --node-rank on each node, and a unique port or --rdzv-id for each job"
            self._note_conflict(f"{answer.problem}. {fix}.", None, now, is_urgent=self.has_joined)
            self.rank = None
            self._grant = None
            self._was_doubted = answer.is_other_job
            return
        if self._was_doubted:
            self._log_once(
                "Joining a job whose node 0 has another command or working directory. If that is intended, "
                "set the same --rdzv-id on all nodes. Otherwise, stop both jobs and give each its own"
            )
        self._conflict_since = inf
        if not self.has_joined:
            # Node-local directories would give each node its own lighthouse.
            is_split = settings.node_count > 1 and not self._is_shared
            outcome = answer.outcome or (record.outcome if record and settings.job_prefix else None)
            if settings.fixed_address is None and (outcome is not None or is_split or record is None):
                return
            self.has_joined = True
            self.job = self.job or (record.job if record else "")
        # A changed rank passes through None. The node's loop stops its groups, and the next answer sets the
        # new rank.
        if self.rank is not None and answer.rank != self.rank:
            self._logs.append(
                f"Another node has replaced this one as node {self.rank}"
                if answer.rank is None
                else f"Moving from node rank {self.rank} to {answer.rank}, to complete a replica that has "
                "also lost a node"
            )
            self.rank = None
            self._grant = None
        else:
            # A grant from a replaced node 0 that has no lease must not displace a node of the running job.
            self.rank = answer.rank
            self._grant = answer.grant if answer.lease_number else None
        self.outcome = answer.outcome

    def _describe_other_launch(self, problem: str, launch: str) -> str:
        fix = "--checkpoint-dir" if self._settings.fixed_address is None else "--master-port"
        return (
            f"{problem} ({without_command(launch) or 'a separate lighthouse'}), "
            f"but this node has {without_command(self.launch)}. "
            f"Use the same command on all nodes of a job, and another {fix} for each job."
        )

    def _note_conflict(
        self, text: str, outcome: OutcomeView | None, now: float, *, is_urgent: bool = False
    ) -> None:
        """Record a conflict, which becomes an error if it lasts. A job with an ``outcome`` will exit soon."""
        self._conflict = text
        self._conflict_since = inf if outcome else min(self._conflict_since, now)
        if is_urgent or now - self._conflict_since >= CONFLICT_S:
            self.error = UsageError(text)

    # --- effects

    def step(self, now: float) -> list[Effect]:
        """Return the effects that are due."""
        # The time for which this process was suspended is no evidence that another launcher is silent.
        if gap_s := self._suspensions.tick(now):
            self._seen_at += gap_s
            self._contact_at += gap_s
            self._holder_answered_at += gap_s
            self._other_holder_heard_at += gap_s
            self._waiting_since += gap_s
        self._check_missed_outcome(now)
        effects = [*self._start(now), *self._send_requests(now), *self._access(now)]
        self._check_waiting(now)
        effects += map(Log, self._logs)
        self._logs.clear()
        return effects

    def _check_missed_outcome(self, now: float) -> None:
        """End a launcher whose rendezvous has ended without it, once no lighthouse can report that."""
        record = self._record
        outcome = self._missed_outcome()
        if record and outcome and (record.is_released or now - self._seen_at >= LAPSED_S):
            succeeded = outcome.outcome is JobOutcome.FINISHED
            text = f"the job has {'succeeded' if succeeded else 'failed'} without this node"
            self.is_serving = False
            self.error = self.error or RendezvousClosed(text, succeeded=succeeded)

    def _start(self, now: float) -> Iterator[Effect]:
        """Start this node's lighthouse if that is needed, and at least half of the lease remains."""
        record = self._record
        valid_until = self._valid_until
        is_fresh = valid_until is None or self._start_at <= now < valid_until - VALID_S / 2
        if self._needs_start and self.is_serving and is_fresh:
            known = max(record.epoch if record else 0, self._epoch)
            self._needs_start = False
            self._started_after_epoch = known + EPOCH_MARGIN if known else 0
            self._epoch = self._started_after_epoch
            was_delayed = now - self._problem_at < 2 * LAPSED_S
            if was_delayed:
                yield StartLighthouse(self._started_after_epoch, self._problem, now - self._problem_since)
            else:
                yield StartLighthouse(self._started_after_epoch)

    def _send_requests(self, now: float) -> Iterator[Effect]:
        """Update this node's own lighthouse, report to the job's, and visit any other known address."""
        settings = self._settings
        record = self._record
        if now < self._next_request_at:
            return
        self._next_request_at = now + (ASK_S if self.has_joined else FAST_ASK_S)
        if self._own_address is not None:
            number = record.number if record is not None and self.is_holder else 0
            silent_s = max(0.0, now - self._other_holder_heard_at)
            update = LeaseUpdate(
                settings.token, number, self._valid_until, not self.is_serving, self._predecessor, silent_s
            )
            yield Send(self._own_address, update)
        request = NodeListRequest(
            token=settings.token,
            host=settings.host,
            launch=settings.launch,
            command=settings.command,
            job_id=settings.job_prefix + (settings.job_id or self.job or (record.job if record else "")),
            presence=self._presence,
            node_count=settings.node_count,
            is_rank_fixed=settings.rank is not None,
            rank=self.rank if settings.rank is None else settings.rank,
            grant=self._grant,
            directory=self._directory,
            can_succeed=self._has_seen_holder,
            silent_s=max(0.0, now - self._contact_at) if self.answer else 0.0,
            epoch=self._epoch,
            unnamed_nodes=0 if self.has_joined else settings.unnamed_nodes,
            step=0 if self.rank is None else self.held_step,
        )
        visit = request._replace(presence=Presence.VISITING, rank=None)
        if self.address is not None:
            yield Send(self.address, request if self._may_join else visit)
        visited = [self._own_address, settings.fixed_address if self.is_serving else None]
        if record is not None and self._is_own_job(record) and not record.is_released:
            visited.append(parse_address(record.address))
        for address in dict.fromkeys(visited):
            if address is not None and address != self.address:
                yield Send(address, visit)

    def _access(self, now: float) -> Iterator[Effect]:
        """Renew the lease, contend for it, or read it. Only one access is pending at a time."""
        if not self._directory or self._access_began_at is not None:
            return
        is_confirmed = self._may_join and now - self._holder_answered_at < 2 * ASK_S + FAST_READ_S
        if self.is_holder and self.is_serving:
            if now >= self._next_access_at and not self._settings.is_alone:
                yield self._begin_access(self._next_record(), RENEW_S, now)
        elif self._should_contend(now) and now >= self._contend_at:
            self._contend_at = now + RENEW_S
            yield self._begin_access(self._next_record(), RENEW_S, now)
        elif now >= self._next_access_at + (
            READ_S if is_confirmed and not _is_success(self.outcome) else 0.0
        ):
            yield self._begin_access(None, FAST_READ_S, now)

    def _begin_access(self, record: LeaseRecord | None, interval_s: float, now: float) -> AccessLease:
        self._access_began_at = now
        self._writing = record
        self._next_access_at = now + interval_s
        return AccessLease(self._directory, record, self._record.number if self._record else 0)

    def _should_contend(self, now: float) -> bool:
        """Return whether this launcher may hold the lease, and the lease is free or has lapsed."""
        record = self._record
        settings = self._settings
        if not self._has_read or self._presence is not Presence.PRESENT or self._missed_outcome():
            return False
        is_newcomer = settings.fixed_address is None and not self.has_joined
        # A follower must have met the holder that its directory names, which proves the directory shared.
        if not (self.is_serving or is_newcomer):
            # A spare has nothing to continue once the job has ended.
            is_needed = self.outcome is None or self.rank is not None
            if not (record is not None and self._is_own_job(record) and self._has_seen_holder and is_needed):
                return False
        if record is None or record.is_released or self._is_behind(record):
            return True
        if self.is_serving and (record.host, record.address) == (settings.host, str(self._own_address)):
            return True  # this launcher listens on the holder's port, so the holder has exited
        lapsed_s = LAPSED_S + (NEWCOMER_DELAY_S if is_newcomer else 0.0)
        if now - self._seen_at < lapsed_s or now - self._holder_answered_at < UNREACHABLE_S:
            return False
        if self.is_serving or is_newcomer:
            return True
        is_remembered = record.number - self._contact_number <= RENEWALS_MISSED_MAX
        return is_remembered and now - self._contact_at >= UNREACHABLE_S

    def _next_record(self) -> LeaseRecord:
        """Return the record that this launcher would append. For a new job, also reset the epoch."""
        settings = self._settings
        last = self._record or LeaseRecord(0)
        # Until the holder releases the lease, replicas that have finished training may only be frozen.
        has_ended = last.outcome is not None and (last.is_released or bool(settings.job_prefix))
        is_unfinished = not has_ended and not self._is_behind(last)
        # A record that continues the last one's job keeps its ID and epoch. Any other begins a new job.
        continues = self._is_own_job(last) and (self.is_holder or self.has_joined or is_unfinished)
        if not (continues or self.has_joined):
            self._epoch = 0
        # Record the margin in advance, in case this launcher uses it and cannot write another record.
        margin = EPOCH_MARGIN if last.epoch and not self.is_holder else 0
        # A lighthouse that restarted just as this launcher left has not heard of the success.
        keeps_success = self._presence is not Presence.PRESENT and _is_success(last.outcome)
        return LeaseRecord(
            number=last.number + 1,
            holder=settings.token,
            host=settings.host,
            address=str(self._own_address or ""),
            launch=settings.launch,
            job=self.job or (last.job if continues else f"run-{settings.token[:12]}"),
            epoch=max(self._epoch, last.epoch + margin if continues else 0),
            is_shared=self._is_shared,
            outcome=self.outcome or self._run_outcome or (last.outcome if keeps_success else None),
        )

    def _check_waiting(self, now: float) -> None:
        """Log a long wait, and set ``error`` if it times out."""
        settings = self._settings
        answer = self.answer
        if self.has_joined:
            if answer is not None and answer.lease_number and not self._has_seen_holder and self._has_read:
                if now - self._waiting_since > LAPSED_S:
                    self._log_once(
                        f"This node cannot take over if node 0 is lost, because {self._directory} is not "
                        "shared with node 0. Use a checkpoint directory on a shared file system"
                    )
                return
            self._waiting_since = now
            is_spare = settings.node_count and self.rank is None
            if is_spare and now - self._contact_at > settings.timeout_s:
                self.error = LighthouseUnreachable(f"the lighthouse at {self.address} is unreachable")
            return
        waiting_for = self._describe_wait(now)
        if now - self._waiting_since > settings.timeout_s:
            self.error = LighthouseUnreachable(
                f"timed out after {settings.timeout_s:g} s waiting for {waiting_for}"
            )
        elif now >= self._log_waiting_at:
            self._log_waiting_at = now + max(WAITING_LOG_S, (now - self._waiting_since) / 2)
            self._logs.append(f"Still waiting for {waiting_for}")

    def _describe_wait(self, now: float) -> str:
        """Return what a launcher that has not joined yet is waiting for."""
        answer = self.answer
        if self._conflict_since < inf:
            return f"a conflict to end: {self._conflict}"
        if now - self._problem_at < LAPSED_S and self._settings.fixed_address is None:
            return f"the storage to recover: {self._problem}"
        if answer is None or now - self._contact_at > UNREACHABLE_S:
            if self.address:
                return f"the lighthouse at {self.address}"
            return f"the lease in {self._directory}" if self._record is None else "the lease"
        if not self._may_join:
            return f"the node that hosts the lighthouse to write to {self._directory}"
        if answer.outcome is not None:
            return "the previous job in this directory to exit"
        return (
            f"more nodes ({answer.present} of {self._settings.node_count} so far). Check that "
            f"{self._directory} is on a file system that all nodes share"
        )

    def _log_once(self, text: str) -> None:
        if text not in self._logged:
            self._logged.add(text)
            self._logs.append(text)
