"""Decides where a launcher finds its job's lighthouse, and when it hosts that lighthouse. Does no I/O.

``HostingThread`` calls ``step`` in a loop, and performs the effects that it returns. It passes what it reads
from the checkpoint directory to ``stored``, and the lighthouse's answers to ``receive``.

Nodes A, B and C start with the same ``--checkpoint-dir``:

1. All find no lease there, and *contend*: each tries to create record 1 (``_access``). A wins, and is the
   *holder*. It starts the lighthouse, and adds a record every second (``_hold``, ``_start``).
2. B and C read A's address (``_follow``). Until they see a new record appear, they only *visit*: they query
   the lighthouse without joining. The directory could be a copy, which must start a job of its own.
3. They join, and the answers give them their node ranks (``_accept``).
4. A is cut off. Its lease lapses after 6 s, and its lighthouse *retires*: it stops serving trainers.
5. After 10 s without a record and 7 s without an answer, B and C contend for the next number
   (``_should_contend``). B wins and starts a lighthouse with a higher epoch, and C follows. A's has already
   retired, so the job never has two.
6. The job ends. B writes the outcome into its last record (``release``), where C finds it (``_inherit``).

With a *fixed address*, such as ``--master-addr``, the start differs. Node 0 serves there immediately, and
takes the lease once it knows the directory. The others contend only if they have seen its records, so
node-local directories cannot split the job. After a takeover, a retired lighthouse at the fixed address still
tells arriving launchers the directory.

A random ``token`` identifies each launcher: ``record.holder`` is the writer's, and ``answer.owner`` is that
of the launcher that started the answering lighthouse.

An *epoch* is a lighthouse's generation number. A launcher ``is_alone`` if its job has one node. No other can
take over then, so its lease only publishes the address, and is not renewed.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from math import inf

from msgspec.structs import replace

from procguard.agent.discovery.hosting_state import (
    JoinWait,
    LastSeen,
    LeaseStorage,
    OwnLighthouse,
    PendingLogs,
)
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
"""How long the lighthouse must be silent before a launcher contends. See ``node_ranks.SILENT_S``."""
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
        is_serving: whether this launcher's lighthouse is the job's. It can be so before ``is_holder``.
        answer: the lighthouse's last answer.
        outcome: how the job has ended, or None. It comes from ``answer``, or from a released lease.
        inherited_outcome: the outcome of a lighthouse that is gone, which the node reports to the next one.
        error: why this launcher must exit, or None.
        held_step: the newest step of a replica that runs entirely on this node. The node's loop sets it.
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
        self._is_one_world = bool(settings.job_prefix)
        """Without replicas, the rendezvous assigns the node ranks, and its end is the job's outcome."""
        self._presence = Presence.PRESENT
        self._suspensions = SuspensionDetector(now, 2.0)
        self._storage = LeaseStorage(directory, now, outage_gap_s=LAPSED_S)
        self._last_seen = LastSeen(now)
        own_address = settings.fixed_address if settings.hosts_fixed_address else None
        self._own = OwnLighthouse(address=own_address, earliest_start_at=now)
        self._wait = JoinWait(since=now, log_at=now + WAITING_LOG_S)
        self._logs = PendingLogs()

        # The lease
        self._record: LeaseRecord | None = None
        """The newest record that this launcher has read."""
        self._contend_at = now
        self._is_directory_shared = False
        """Whether most nodes have found each other through the directory, so it is not node-local."""
        self._has_seen_holder = False
        """Whether this launcher has held the lease, or has had an answer from the holder's lighthouse."""
        self._has_seen_running = False
        """Whether the lease has shown the job before its end. If not, its outcome is an earlier launch's."""

        # The job's lighthouse
        self._trusts_address = settings.fixed_address is not None
        """Whether the user or a new record has shown that ``address`` is that of this launcher's job."""
        self._grant: Incarnation | None = None
        """Identifies the lighthouse's assignment of ``rank``, which a successor then honors."""
        self._epoch = 0
        self._next_request_at = now
        self._rendezvous_outcome: OutcomeView | None = None

    def step(self, now: float) -> list[Effect]:
        """Return the effects that are due."""
        if gap_s := self._suspensions.tick(now):
            self._last_seen.skip(gap_s)
            self._wait.since += gap_s
        self._check_missed_outcome(now)
        effects = [*self._start(now), *self._send_requests(now), *self._access(now)]
        self._check_waiting(now)
        effects += map(Log, self._logs.take())
        return effects

    @property
    def interval_s(self) -> float:
        return FAST_READ_S if self.has_joined and not self._storage.is_busy else FAST_ASK_S / 2

    @property
    def launch(self) -> str:
        """The description that all launchers of the job share."""
        return self._settings.launch

    @property
    def is_holder(self) -> bool:
        record = self._record
        return record is not None and record.holder == self._settings.token and not record.is_released

    def _is_own_job(self, record: LeaseRecord) -> bool:
        return record.launch == self._settings.launch and self.job in ("", record.job)

    def _is_in_copied_directory(self, record: LeaseRecord) -> bool:
        """Return whether the holder of ``record`` seems to write its newer records to another directory."""
        answer = self.answer
        if self._trusts_address or answer is None or answer.owner != record.holder:
            return False
        return answer.lease_number > record.number + RECORDS_MISSING_MAX

    # --- reading, renewing and contending for the lease

    def directory_named(self, directory: str) -> None:
        """Record the checkpoint directory that this node's workers use."""
        if not self._storage.directory or not (self._has_seen_holder or self._storage.is_busy):
            self._storage.directory = directory

    def _access(self, now: float) -> Iterator[Effect]:
        """Renew the lease, contend for it, or read it. Only one access is pending at a time."""
        if not self._storage.directory or self._storage.is_busy:
            return
        is_answering = (
            self._trusts_address and now - self._last_seen.holder_answer_at < 2 * ASK_S + FAST_READ_S
        )
        # After a success, the node exits only once it has read that in the lease, so keep reading often.
        read_delay_s = READ_S if is_answering and not _is_success(self.outcome) else 0.0
        if self.is_holder and self.is_serving:
            if now >= self._storage.next_access_at and not self._settings.is_alone:
                yield self._begin_access(self._next_record(), RENEW_S, now)
        elif self._should_contend(now) and now >= self._contend_at:
            self._contend_at = now + RENEW_S
            yield self._begin_access(self._next_record(), RENEW_S, now)
        elif now >= self._storage.next_access_at + read_delay_s:
            yield self._begin_access(None, FAST_READ_S, now)

    def _begin_access(self, record: LeaseRecord | None, interval_s: float, now: float) -> AccessLease:
        self._storage.begin_access(record, interval_s, now)
        return AccessLease(self._storage.directory, record, self._record.number if self._record else 0)

    def _should_contend(self, now: float) -> bool:
        """Return whether this launcher may hold the lease, and the lease is free or has lapsed."""
        record = self._record
        settings = self._settings
        if not self._storage.has_read or self._presence is not Presence.PRESENT or self._missed_outcome():
            return False
        is_newcomer = settings.fixed_address is None and not self.has_joined
        # A follower must have met the holder that its directory names, which proves the directory shared.
        if not (self.is_serving or is_newcomer):
            # A spare has nothing to continue once the job has ended.
            is_needed = self.outcome is None or self.rank is not None
            if not (record is not None and self._is_own_job(record) and self._has_seen_holder and is_needed):
                return False
        if record is None or record.is_released or self._is_in_copied_directory(record):
            return True
        if self.is_serving and (record.host, record.address) == (settings.host, str(self._own.address)):
            return True  # this launcher listens on the holder's port, so the holder has exited
        lapsed_s = LAPSED_S + (NEWCOMER_DELAY_S if is_newcomer else 0.0)
        is_renewed = now - self._last_seen.record_at < lapsed_s
        is_reachable = now - self._last_seen.holder_answer_at < UNREACHABLE_S
        if is_renewed or is_reachable:
            return False
        if self.is_serving or is_newcomer:
            return True
        # If only this node is cut off, the old lighthouse eventually forgets it, and would not retire for it.
        is_remembered = record.number - self._last_seen.number_at_answer <= RENEWALS_MISSED_MAX
        return is_remembered and now - self._last_seen.answer_at >= UNREACHABLE_S

    def _next_record(self) -> LeaseRecord:
        """Return the record that this launcher would append. For a new job, also reset the epoch."""
        settings = self._settings
        last = self._record or LeaseRecord(0)
        # With replicas, an outcome alone does not end the job. Nodes that have finished training may be
        # frozen rather than gone, and return. Only a released lease shows that they have exited.
        has_ended = last.outcome is not None and (last.is_released or self._is_one_world)
        is_unfinished = not has_ended and not self._is_in_copied_directory(last)
        # A record that continues the last one's job keeps its ID and epoch. Any other begins a new job.
        continues = self._is_own_job(last) and (self.is_holder or self.has_joined or is_unfinished)
        if not (continues or self.has_joined):
            self._epoch = 0
        # Record the margin in advance, in case this launcher uses it and cannot write another record.
        margin = EPOCH_MARGIN if last.epoch and not self.is_holder else 0
        return LeaseRecord(
            number=last.number + 1,
            holder=settings.token,
            host=settings.host,
            address=str(self._own.address or ""),
            launch=settings.launch,
            job=self.job or (last.job if continues else f"run-{settings.token[:12]}"),
            epoch=max(self._epoch, last.epoch + margin if continues else 0),
            is_shared=self._is_directory_shared,
            outcome=self._outcome_to_record(last),
        )

    def stored(self, record: LeaseRecord | None, now: float) -> None:
        """Handle the newest record, as read at the end of an ``AccessLease``.

        If the access was a write, it has won the lease only if the newest record is now this launcher's.
        Otherwise the record belongs to another job, has been released, or names a lighthouse to follow.
        """
        began_at = self._storage.access_began_at
        written = self._storage.writing
        before = self._record
        if began_at is not None and now - began_at > VALID_S:
            self._storage.note_error("the storage did not respond", now)
        was_empty = self._storage.has_read and before is None
        self._storage.end_access()
        self._storage.has_read = True
        if record is None:  # the directory is new, or was deleted
            return
        is_unreadable = not record.holder
        if is_unreadable and before is not None:
            # No file was readable, as when all were pruned during a slow read. That is not another job.
            is_newer = record.number > before.number
            written = None
            record = replace(before, number=record.number, is_released=False) if is_newer else before
        has_advanced = before is not None and (before.number, before.holder) != (record.number, record.holder)
        self._remember(record, now, has_advanced=has_advanced)
        if self.is_holder:
            if written is not None and written.number == record.number and began_at is not None:
                self._hold(record, before, began_at, now)
        elif not self._is_own_job(record):
            self._yield_to_other_job(record, now, has_advanced=has_advanced)
        elif record.is_released:
            self._inherit(record, now, has_advanced=has_advanced)
        elif has_advanced or not self.job:
            # Only a record that appeared while this launcher was watching proves that the directory is not a
            # copy.
            self._trusts_address |= has_advanced or was_empty
            self._follow(record, now)

    def _remember(self, record: LeaseRecord, now: float, *, has_advanced: bool) -> None:
        before = self._record
        self._adopt_description(record)
        self._record = record
        self._is_directory_shared = self._is_directory_shared or record.is_shared
        self._has_seen_running |= (
            self._is_own_job(record) and not record.is_released and record.outcome is None
        )
        if has_advanced or before is None:
            self._last_seen.record_at = now
            if not self.is_holder:
                self._last_seen.other_holder_at = now
        if before is None or before.holder != record.holder:
            self._storage.failing_since = inf
            self._last_seen.holder_answer_at = -inf
            self._next_request_at = now

    def _adopt_description(self, record: LeaseRecord) -> None:
        """Keep the description of a running job that an earlier release began, whose launchers compare it."""
        is_running = not record.is_released and record.outcome is None
        if is_running and not self.job and without_command(record.launch) == self.launch:
            self._settings = self._settings._replace(launch=record.launch)

    def _follow(self, record: LeaseRecord, now: float) -> None:
        """Switch to the lighthouse that another launcher's record names."""
        address = parse_address(record.address)
        self.is_serving = False
        if address != self.address:
            if self.has_joined:
                self._logs.add(f"The lighthouse is now on {record.host}, at {address}")
            self.address = address
            self._next_request_at = now

    def _yield_to_other_job(self, record: LeaseRecord, now: float, *, has_advanced: bool) -> None:
        """Handle a record of another job, which is a conflict only if that job is still writing."""
        self._own.valid_until = None
        if not self.job:  # a job that has formed, or has a fixed address, continues without a lease
            self.is_serving = False
        if has_advanced and self.address is None:
            directory = self._storage.directory
            where = f"--checkpoint-dir {directory!r} is in use by another job, on {record.host}"
            is_still_training = (
                now - self._wait.conflict_since >= OUTCOME_RECORDED_S and record.outcome is None
            )
            self._note_conflict(
                self._describe_other_launch(where, record.launch),
                record.outcome,
                now,
                is_urgent=is_still_training,
            )

    def storage_failed(self, text: str, now: float, *, may_pass: bool = True) -> None:
        """Handle a failed ``AccessLease``. ``may_pass`` means that the error may be temporary."""
        if self._storage.writing is not None or self._record is None:
            self._storage.failing_since = min(self._storage.failing_since, now)
        self._storage.note_error(text, now)
        self._storage.end_access()
        self._storage.next_access_at = now + RENEW_S
        if self.address is None and may_pass:
            self._logs.add_once(f"Cannot use {self._storage.directory}: {text}. Retrying")
        elif not (may_pass or self.has_joined or self._settings.fixed_address):
            self.error = UsageError(f"--checkpoint-dir: cannot use {self._storage.directory!r}: {text}")
        elif not self._settings.is_alone:
            self._logs.add_once(
                f"Cannot use the lease in {self._storage.directory}: {text}. Until that is fixed, the job "
                "depends on the node that hosts the lighthouse"
            )

    # --- hosting the lighthouse

    def _hold(self, record: LeaseRecord, before: LeaseRecord | None, began_at: float, now: float) -> None:
        """Handle this launcher's successful write of ``record``, which renews or takes the lease."""
        is_alone = self._settings.is_alone
        is_renewal = before is not None and before.holder == record.holder
        if before is not None and self._is_in_copied_directory(before):
            self._logs.add_once(
                f"{self._storage.directory} is a copy of a running job's directory. Starting another job"
            )
        self._trusts_address = True
        if is_renewal and self._own.has_lapsed(now):
            # The renewal was late, so a contender may have created the same number. While its file is
            # unfinished, reading it back looks like this launcher's success. Outwait the lease that it could
            # have.
            self._own.earliest_start_at = now + VALID_S
        if before is not None and not (is_renewal or is_alone) and self._is_own_job(before):
            self._take_over_from(before)
        self._own.valid_until = None if is_alone else began_at + VALID_S
        self._has_seen_holder = True
        self._own.address = parse_address(record.address)
        self._next_request_at = -inf
        if not self.is_serving:
            self.is_serving = True
            self._own.needs_start = True
            self.address = self._own.address
            if self.has_joined:
                self._logs.add(
                    "Took over the lighthouse on this node. Inspect it with: procguard status "
                    f"--checkpoint-dir {self._storage.directory}"
                )

    def _take_over_from(self, before: LeaseRecord) -> None:
        # A replacement for node 0 already runs a lighthouse at the fixed address. Restart it, because it
        # lacks its predecessor's epoch, and would not wait for the running replicas.
        self._own.needs_start |= before.outcome is None
        self._own.predecessor = before.holder
        # The holder may have been lost before it told ``node.machine`` of the job's success.
        if self.has_joined:
            for outcome in (before.outcome, self.outcome):
                if _is_success(outcome):
                    self.inherited_outcome = outcome

    def _start(self, now: float) -> Iterator[Effect]:
        """Start this node's lighthouse if that is needed, and at least half of the lease remains."""
        record = self._record
        if (
            self._own.needs_start
            and self.is_serving
            and self._own.may_start(now, lease_left_s_min=VALID_S / 2)
        ):
            known = max(record.epoch if record else 0, self._epoch)
            self._own.needs_start = False
            self._own.started_after_epoch = known + EPOCH_MARGIN if known else 0
            self._epoch = self._own.started_after_epoch
            was_delayed = now - self._storage.last_error_at < 2 * LAPSED_S
            if was_delayed:
                yield StartLighthouse(
                    self._own.started_after_epoch,
                    self._storage.last_error,
                    now - self._storage.outage_began_at,
                )
            else:
                yield StartLighthouse(self._own.started_after_epoch)

    def _replace_if_retired(self, answer: NodeListAnswer, now: float) -> None:
        """If a late renewal has retired this launcher's lighthouse, restart it once the lease is valid."""
        is_current = answer.owner == self._settings.token and self._own.is_from_latest_start(answer)
        if self.is_serving and is_current:
            self._own.needs_start = True
            self._own.predecessor = ""
        if self._own.needs_start and self._own.has_lapsed(now):
            self._logs.add_once(
                "The lighthouse has paused: this node cannot renew the lease in "
                f"{self._storage.directory}, and a silent node may take over. "
                "The job continues once the storage works"
            )

    def lighthouse_failed(self, text: str, now: float) -> None:
        """Stop renewing the lease, so that another launcher takes over."""
        self.is_serving = False
        self._contend_at = now + 2 * LAPSED_S
        self._logs.add(f"This node cannot host the job: {text}")
        if not self.has_joined:
            self.error = UsageError(text)

    # --- joining the job

    def _send_requests(self, now: float) -> Iterator[Effect]:
        """Update this node's own lighthouse, report to the job's, and visit any other known address."""
        settings = self._settings
        record = self._record
        if now < self._next_request_at:
            return
        self._next_request_at = now + (ASK_S if self.has_joined else FAST_ASK_S)
        if self._own.address is not None:
            number = record.number if record is not None and self.is_holder else 0
            silent_s = max(0.0, now - self._last_seen.other_holder_at)
            update = LeaseUpdate(
                owner=settings.token,
                number=number,
                valid_until=self._own.valid_until,
                is_lost=not self.is_serving,
                predecessor=self._own.predecessor,
                predecessor_silent_s=silent_s,
            )
            yield Send(self._own.address, update)
        request = self._request(now)
        visit = request._replace(presence=Presence.VISITING, rank=None)
        if self.address is not None:
            yield Send(self.address, request if self._trusts_address else visit)
        visited = [self._own.address, settings.fixed_address if self.is_serving else None]
        if record is not None and self._is_own_job(record) and not record.is_released:
            visited.append(parse_address(record.address))
        for address in dict.fromkeys(visited):
            if address is not None and address != self.address:
                yield Send(address, visit)

    def _request(self, now: float) -> NodeListRequest:
        settings = self._settings
        record = self._record
        return NodeListRequest(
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
            directory=self._storage.directory,
            can_succeed=self._has_seen_holder,  # whether it could be the successor
            silent_s=max(0.0, now - self._last_seen.answer_at) if self.answer else 0.0,
            epoch=self._epoch,
            # If nonzero, the job has no ID, and the lighthouse compares the nodes' commands instead.
            unnamed_nodes=0 if self.has_joined else settings.unnamed_nodes,
            step=0 if self.rank is None else self.held_step,
        )

    def receive(self, address: Address, answer: NodeListAnswer, now: float) -> None:
        """Handle an answer, which may also come from a retired lighthouse or from another job's."""
        settings = self._settings
        record = self._record
        if answer.launch != settings.launch:
            if address == self.address == settings.fixed_address and not self.has_joined:
                where = f"the lighthouse at {address} belongs to another job"
                self._note_conflict(self._describe_other_launch(where, answer.launch), answer.outcome, now)
            return
        self._storage.directory = self._storage.directory or answer.directory
        if record is not None and answer.owner == record.holder != settings.token:
            self._last_seen.other_holder_at = now
        if answer.is_retired:
            self._replace_if_retired(answer, now)
            return
        if record is not None and answer.owner == record.holder and self._is_own_job(record):
            self._last_seen.holder_answer_at = now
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
            self._last_seen.first_answer_at = now
        self.answer = answer
        self._last_seen.answer_at = now
        self._epoch = max(self._epoch, answer.epoch)
        self._last_seen.number_at_answer = max(answer.lease_number, record.number if record else 0)
        if not self._trusts_address:
            return
        # More than half of the nodes, and at least two, have found this lighthouse through the directory.
        has_majority = 2 * answer.present > max(settings.node_count, 2)
        self._is_directory_shared |= settings.fixed_address is None and has_majority
        if self._presence is not Presence.PRESENT:
            # The lighthouse forgets a rendezvous once its nodes have left.
            self.outcome = answer.outcome or (self.outcome if self._is_one_world else None)
            return
        if answer.problem:
            fix = "Use a unique --node-rank on each node, and a unique port or --rdzv-id for each job"
            self._note_conflict(f"{answer.problem}. {fix}.", None, now, is_urgent=self.has_joined)
            self.rank = None
            self._grant = None
            self._wait.was_taken_for_other_job = answer.is_other_job
            return
        if self._wait.was_taken_for_other_job:
            self._logs.add_once(
                "Joining a job whose node 0 has another command or working directory. If that is intended, "
                "set the same --rdzv-id on all nodes. Otherwise, stop both jobs and give each its own"
            )
        self._wait.conflict_since = inf
        if not self.has_joined:
            if self._must_wait_to_join(answer):
                return
            self.has_joined = True
            self.job = self.job or (record.job if record else "")
        self._update_rank(answer)
        self.outcome = answer.outcome

    def _must_wait_to_join(self, answer: NodeListAnswer) -> bool:
        """Return whether the directory may be node-local, or still belongs to a job that has ended."""
        if self._settings.fixed_address is not None:
            return False
        if self._record is None:
            return True
        may_be_node_local = self._settings.node_count > 1 and not self._is_directory_shared
        outcome = answer.outcome or (self._record.outcome if self._is_one_world else None)
        return may_be_node_local or outcome is not None

    def _update_rank(self, answer: NodeListAnswer) -> None:
        # A changed rank passes through None. The node's loop stops its groups, and the next answer sets the
        # new rank.
        if self.rank is not None and answer.rank != self.rank:
            self._logs.add(
                f"Another node has replaced this one as node {self.rank}"
                if answer.rank is None
                else f"Moving from node rank {self.rank} to {answer.rank}, to complete a replica that has "
                "also lost a node"
            )
            self.rank = None
            self._grant = None
        else:
            self.rank = answer.rank
            # A new node 0 answers at the fixed address before it learns that the job's lighthouse has moved.
            # Its grants would be the newest, and displace running nodes, so only grants under a lease count.
            self._grant = answer.grant if answer.lease_number else None

    def may_train(self, now: float) -> bool:
        """Return whether the workers may use ``address``.

        They wait while the lease could still lead to another lighthouse: until the holder's has answered, the
        lease has turned out to be free, or the wait has lasted longer than a takeover.
        """
        record = self._record
        answer = self.answer
        if now - self._storage.failing_since > LAPSED_S + NEWCOMER_DELAY_S:
            return True  # an unusable directory must not block the workers indefinitely
        if self.is_holder:
            return not self._own.needs_start and answer is not None and self._own.is_from_latest_start(answer)
        # No launcher of this job holds the lease. Wait only for the first read, and for this node's own
        # attempt to take the lease, which may restart its lighthouse.
        if record is None or (record.holder and not self._is_own_job(record)) or record.is_released:
            return self._storage.has_read and not (self.is_serving and self._storage.writing)
        is_confirmed = answer is not None and answer.owner == record.holder
        # A node 0 that started later also takes an abandoned lease later, and then restarts its lighthouse.
        waited_s = now - max(self._last_seen.record_at, self._last_seen.first_answer_at)
        return is_confirmed or (not self.is_serving and waited_s > LAPSED_S + NEWCOMER_DELAY_S)

    # --- the end of the job

    def run_ended(self, end: RunEnd, now: float) -> None:
        """Record the end of the rendezvous, which the lighthouse may forget before this launcher asks."""
        outcome = JobOutcome.FINISHED if end is RunEnd.SUCCEEDED else JobOutcome.FAILED
        self._rendezvous_outcome = OutcomeView(outcome, is_final=True)
        self._storage.next_access_at = now

    def leave(self, presence: Presence, now: float) -> None:
        """Leave the job. A holder keeps the lease until ``release``."""
        self._presence = presence
        self._next_request_at = now
        self.rank = None

    def release(self) -> AccessLease | None:
        """Return the last effect, for a launcher that has stopped its lighthouse."""
        if not self.is_holder:
            return None
        return AccessLease(self._storage.directory, replace(self._next_record(), is_released=True))

    def _outcome_to_record(self, last: LeaseRecord) -> OutcomeView | None:
        """Prefer the lighthouse's outcome, then that of this node's rendezvous, then a recorded success."""
        # A lighthouse that restarted just as this launcher left has not heard of the success.
        keeps_success = self._presence is not Presence.PRESENT and _is_success(last.outcome)
        return self.outcome or self._rendezvous_outcome or (last.outcome if keeps_success else None)

    def _inherit(self, record: LeaseRecord, now: float, *, has_advanced: bool) -> None:
        """Take the job's outcome from a record with which the holder has released the lease."""
        is_followed = has_advanced and not self.is_serving and record.address == str(self.address)
        if self.has_joined and (self._has_seen_holder or is_followed):
            self.outcome = record.outcome or self.outcome
            self.inherited_outcome = record.outcome
            if has_advanced and _is_success(record.outcome):
                self._contend_at = now + RENEW_S  # a node that only awaited this record needs no lighthouse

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
        is_silent = self.inherited_outcome is not None or now - self._last_seen.answer_at > LAPSED_S
        has_ranked_launchers = self.answer is not None and self.answer.ranked > 0
        return self.outcome is not None and (is_silent or not has_ranked_launchers)

    def _missed_outcome(self) -> OutcomeView | None:
        """Return the outcome that another launcher has recorded for this launcher's rendezvous."""
        record = self._record
        if record is None or not (self._is_one_world and self.has_joined and self._has_seen_running):
            return None
        return record.outcome if self._is_own_job(record) and record.holder != self.token else None

    def _check_missed_outcome(self, now: float) -> None:
        """End a launcher whose rendezvous has ended without it, once no lighthouse can report that."""
        record = self._record
        outcome = self._missed_outcome()
        if record and outcome and (record.is_released or now - self._last_seen.record_at >= LAPSED_S):
            succeeded = outcome.outcome is JobOutcome.FINISHED
            text = f"the job has {'succeeded' if succeeded else 'failed'} without this node"
            self.is_serving = False
            self.error = self.error or RendezvousClosed(text, succeeded=succeeded)

    # --- explaining a wait

    def _check_waiting(self, now: float) -> None:
        """Log a long wait, and set ``error`` if it times out."""
        settings = self._settings
        answer = self.answer
        if self.has_joined:
            has_lease = answer is not None and answer.lease_number > 0
            is_lease_elsewhere = has_lease and self._storage.has_read and not self._has_seen_holder
            if is_lease_elsewhere:
                if now - self._wait.since > LAPSED_S:
                    self._logs.add_once(
                        f"This node cannot take over if node 0 is lost, because {self._storage.directory} "
                        "is not shared with node 0. Use a checkpoint directory on a shared file system"
                    )
                return
            self._wait.since = now
            is_spare = settings.node_count and self.rank is None
            if is_spare and now - self._last_seen.answer_at > settings.timeout_s:
                self.error = LighthouseUnreachable(f"the lighthouse at {self.address} is unreachable")
            return
        waiting_for = self._describe_wait(now)
        if now - self._wait.since > settings.timeout_s:
            self.error = LighthouseUnreachable(
                f"timed out after {settings.timeout_s:g} s waiting for {waiting_for}"
            )
        elif now >= self._wait.log_at:
            self._wait.log_at = now + max(WAITING_LOG_S, (now - self._wait.since) / 2)
            self._logs.add(f"Still waiting for {waiting_for}")

    def _describe_wait(self, now: float) -> str:
        """Return what a launcher that has not joined yet is waiting for."""
        answer = self.answer
        if self._wait.conflict_since < inf:
            return f"a conflict to end: {self._wait.conflict}"
        if now - self._storage.last_error_at < LAPSED_S and self._settings.fixed_address is None:
            return f"the storage to recover: {self._storage.last_error}"
        if answer is None or now - self._last_seen.answer_at > UNREACHABLE_S:
            if self.address:
                return f"the lighthouse at {self.address}"
            return f"the lease in {self._storage.directory}" if self._record is None else "the lease"
        if not self._trusts_address:
            return f"the node that hosts the lighthouse to write to {self._storage.directory}"
        if answer.outcome is not None:
            return "the previous job in this directory to exit"
        return (
            f"more nodes ({answer.present} of {self._settings.node_count} so far). Check that "
            f"{self._storage.directory} is on a file system that all nodes share"
        )

    def _note_conflict(
        self, text: str, outcome: OutcomeView | None, now: float, *, is_urgent: bool = False
    ) -> None:
        """Record a conflict, which becomes an error if it lasts. A job with an ``outcome`` will exit soon."""
        self._wait.conflict = text
        self._wait.conflict_since = inf if outcome else min(self._wait.conflict_since, now)
        if is_urgent or now - self._wait.conflict_since >= CONFLICT_S:
            self.error = UsageError(text)

    def _describe_other_launch(self, problem: str, launch: str) -> str:
        fix = "--checkpoint-dir" if self._settings.fixed_address is None else "--master-port"
        return (
            f"{problem} ({without_command(launch) or 'a separate lighthouse'}), "
            f"but this node has {without_command(self.launch)}. "
            f"Use the same command on all nodes of a job, and another {fix} for each job."
        )
