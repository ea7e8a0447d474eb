"""One replica's steps: the rules by which a step counts, whatever the parts are made of.

Four threads meet here: the train loop, the quorum thread (which runs ``formation``), the failure thread (of
``listener_supervisor``), which may abort the collective at any time, and the process group's own. What they
share is a ``Round``: any of them may fail it, only the train loop concludes it.

``Manager`` puts the parts together; nothing here knows how the lighthouse is reached.
"""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from contextlib import contextmanager
from datetime import timedelta
from enum import Enum
from functools import partial
from typing import Any, Literal, NamedTuple

from procguard.client.checkpoint.device import finish_writes
from procguard.client.checkpoint.transport import CheckpointTransport
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Membership
from procguard.client.step.abort import FencedAbort
from procguard.client.step.formation import Formation, Round
from procguard.client.step.heal_plan import RecoveryPlan
from procguard.client.step.process_group import ProcessGroup, Work
from procguard.client.step.progress_bound import ProgressBound
from procguard.client.step.state_check import StateCheck
from procguard.client.step.stop import StopAgreement, scope_of
from procguard.client.step.train_state import DEFAULT_PART, Phases, TrainState
from procguard.client.step.work import (
    CompletedWork,
    ConvertFuture,
    ManagedWork,
    WrappedFuture,
    changeable,
    op_name,
    positive_or,
    scaled,
    unconverted,
    zeroed,
)
from procguard.client.step_reports import StepReports
from procguard.errors import (
    CheckpointError,
    CollectiveAborted,
    CollectiveError,
    CollectiveMismatch,
    ProcGuardError,
    UsageError,
    without_frames,
)
from procguard.system.threads import JobThread, RunsJobs
from procguard.wire.messages import Divergence, Notice, Participant, Phase, Quorum, StopScope

_log = logging.getLogger(__name__)

_WITHOUT_STEPS = (Phase.QUORUM, Phase.HEAL, Phase.PAUSED)
"""Whoever is at one of these is not to be taken for hung."""
CLOSE_TIMEOUT_S = 5.0
VOTE_TIMEOUTS = 2
"""A rank may come late to a collective, wait for it until it times out, and only then vote."""
MISMATCHES_MAX = 3
"""Mismatched collectives without a commit in between, after which the training loop is considered wrong."""
LOADS_MAX = 3
"""So often in a row the user's ``load_state_dict`` may fail before it is called a mistake, not bad luck."""


class WorldSizeMode(Enum):
    """How the number of replicas affects the global batch, as in torchft."""

    DYNAMIC = 0
    """The batch grows and shrinks with the quorum."""
    FIXED_WITH_SPARES = 1
    """``min_replica_size`` replicas contribute; further ones are spares and contribute zeros."""


class StepOptions(NamedTuple):
    """What the user asked for, as the Manager's arguments say it."""

    min_replica_size: int
    use_async_quorum: bool
    world_size_mode: WorldSizeMode
    init_sync: bool
    timeout: timedelta
    quorum_timeout: timedelta
    quorum_retries: int
    max_retries: int | None
    learns_progress: bool = False
    """``progress_timeout`` is "auto"."""
    may_differ: tuple[str, ...] = ()
    authenticates: bool = False
    """The connection to the lighthouse is encrypted, so a quorum can carry a secret."""


class Replica:
    """One replica's fault tolerance.

    Args:
        host: the address peers reach this machine at.
        join: becomes a member, and has the given one told of failures.
        start_worker: starts the quorum thread, given its name.
        state_check: compares this replica's state with the others'; None: it is not compared.
    """

    def __init__(
        self,
        options: StepOptions,
        replica_id: str,
        host: str,
        pg: ProcessGroup,
        transport: CheckpointTransport,
        load_state_dict: Callable[[Any], None] | None,
        state_dict: Callable[[], Any] | None,
        join: Callable[[FailureObserver], Membership],
        start_worker: Callable[[str], RunsJobs] = JobThread,
        state_check: StateCheck | None = None,
    ) -> None:
        self._options = options
        self._replica_id = replica_id
        self._pid = os.getpid()
        self._pg = pg
        self._convert_future: ConvertFuture = getattr(pg, "foreign_future", unconverted)
        self._transport = transport
        self._state = TrainState(options.may_differ)
        self.set_state_dict_fns(load_state_dict, state_dict)
        self._state_check = state_check or StateCheck()
        self._failed_loads = 0
        self._mismatches = 0
        self._heals_first = False
        """The training loop assigns state during steps, which a late load would overwrite."""
        self._commit_checks: list[Callable[[], None]] = []
        self._round: Round | None = None
        self._steps_begun = 0
        self._closed = False
        pg.advertise(getattr(pg, "given_host", None) or host)
        transport.advertise(host)
        self._abort = FencedAbort(
            replica_id,
            pg,
            transport,
            self._committed_step,
            self._call_later,
            self._ask_again,
        )
        self._membership = join(self._abort)
        self._step_reports = StepReports()
        self._progress_bound = ProgressBound(self._bound_progress) if options.learns_progress else None
        self._phases = Phases(self._update_status)
        self._stop = StopAgreement(replica_id, self._is_on_its_own, self._announce_stop)
        self._formation = Formation(
            self._membership,
            pg,
            transport,
            self._abort,
            self._phases,
            host=host,
            init_sync=options.init_sync,
            timeout=options.timeout,
            quorum_retries=options.quorum_retries,
            state=self._state,
            stop=self._stop,
            authenticates=options.authenticates,
            diverged=self._state_check.tell,
        )
        self._quorum_thread = start_worker("procguard-quorum")

    # --- the step -----------------------------------------------------------------------------------

    def start_quorum(
        self, allow_heal: bool = True, shrink_only: bool = False, timeout: timedelta | None = None
    ) -> None:
        """Start a step, reusing the previous quorum if it is still valid.

        With ``use_async_quorum`` this normally returns immediately, and the first collective waits for the
        quorum. Otherwise it returns once the quorum has formed and this replica has healed. It also waits if
        the loop assigns state during steps, which later healing would overwrite. A previous step that never
        reached ``should_commit`` is discarded.

        Args:
            allow_heal: transfer state to replicas that are behind.
            shrink_only: admit no new replicas.
            timeout: for this quorum. Default: the Manager's ``quorum_timeout``.
        """
        self._check_owner()
        limit = positive_or(self._options.quorum_timeout, "timeout", timeout)
        last = self._round
        if last is not None:
            self._settle(last)
        if self._steps_begun == 1:  # by now the optimizer has a state, too
            self._check_state()
        state_sum = None
        if not self._is_on_its_own():  # else nobody compares it, and the others train on, too
            state_sum = self._state_check.sum_at(self._committed_step(), self._state.parts)
        same_wish = last is not None and (last.allow_heal, last.shrink_only) == (allow_heal, shrink_only)
        goes_on = last is not None and same_wish and state_sum is None and self._stands(last)
        blocks = not self._options.use_async_quorum or (self._heals_first and not goes_on)
        may_read = blocks or self._state.is_guarded
        if last is not None and goes_on and not self._formation.is_grouped:
            this = self._round = last.next(limit, may_read_state=may_read)
            if not self._abort.goes_on(
                self._committed_step()
            ):  # what ended it came before this round was there
                self._ask_again()
        else:
            snapshot = self._state.snapshot() if allow_heal and not (may_read or goes_on) else None
            this = Round(allow_heal, shrink_only, limit, state_sum=state_sum, goes_on=goes_on)
            this.snapshot, this.may_read_state = snapshot, may_read
            this.behind = last is None or last.behind  # until its quorum says so, if one forms
            this.may_stand = last is None or last.shows_all or not last.has_committed
            this.formed = self._ask(this)
            self._round = this
        self._steps_begun += 1
        self._phases.expect_steps(True)
        self._phases.progressed()
        if blocks:
            self.finish_healing()

    def finish_healing(self) -> None:
        """Wait for the quorum and, if this replica is behind, load a peer's state now.

        With ``use_async_quorum`` the state is otherwise loaded in ``should_commit``. Do not call this between
        a forward pass and its backward pass.
        """
        self.wait_quorum()
        self._load(self._this_round("finish_healing"))

    def wait_quorum(self) -> None:
        """Block until this step's quorum has formed.

        Raises:
            QuorumTimeout: no quorum formed in time. The message names what was missing.
            LighthouseRejected: another process joined with this replica's ID.
            UsageError: another thread shut down this Manager.
        """
        this = self._last_round("wait_quorum")
        if this.is_known:
            return
        formed = this.use()
        if not formed.done():
            with self._phases.during(Phase.QUORUM):
                formed.result()
        formed.result()
        this.is_known = True

    def allreduce(self, buffers: Any, op: Any = "avg", *, on_lost: Callable[[], None] | None = None) -> Work:
        """Reduce arrays, tensors or DTensors in place across replicas. Thread-safe.

        Spares and healing replicas contribute zeros. The returned work never raises: after a failure or
        timeout the buffers are unchanged and ``should_commit`` returns False.

        Args:
            buffers: one array or tensor, or a sequence of them. Each rank reduces its shard of a DTensor.
            op: "sum", "avg", "max", "min", or the matching ``ReduceOp``. "avg" divides by
                ``num_participants()``.
            on_lost: avoids copying the buffers. A failed operation may then keep writing to them, so this
                callback must replace them. It runs on the thread that waits for the work or calls
                ``should_commit``.

        Raises:
            UsageError: the buffers or ``op`` are unsupported. The step does not commit.
        """
        this = self._this_round("allreduce")
        if this.error is not None:
            return CompletedWork(buffers, self._convert_future)
        self.wait_quorum()
        if this.error is not None:
            return CompletedWork(buffers, self._convert_future)
        many: Sequence[Any] = buffers if isinstance(buffers, (list, tuple)) else [buffers]
        many, op = [changeable(buffer) for buffer in many], op_name(op)
        try:
            if not self.is_participating():
                if op == "avg" and self.batch_number() is not None:
                    raise ProcGuardError("this replica could not heal, so the average would lack its share")
                zeroed(many)
            extra: dict[str, Any] = {} if on_lost is None else {"in_place": True}
            if self._formation.checks_steps:
                extra["step"] = self.current_step()
            work = self._pg.allreduce(many, "sum" if op == "avg" else op, **extra)
        except UsageError as error:
            # Or the step would count without what it could not reduce.
            self._fail(this, UsageError(str(error)))
            raise
        except Exception as error:  # noqa: BLE001  # the backend's own, or of buffers that cannot be set
            self._fail(this, without_frames(error))
            return CompletedWork(buffers, self._convert_future)
        divisor = len(self._contributors()) if op == "avg" else 1
        managed = ManagedWork(
            work,
            buffers,
            timeout=self._options.timeout,
            finish=partial(_divide, many, divisor) if divisor > 1 else None,
            on_error=partial(self._fail, this),
            waiting=partial(self._phases.during, Phase.COLLECTIVE),
            convert=self._convert_future,
            on_lost=on_lost,
        )
        this.pending.append(managed)
        this.has_reduced = this.has_reduced or bool(many)
        return managed

    def should_commit(self, timeout: timedelta | None = None) -> bool:
        """End the step and return whether to apply the optimizer.

        A step commits if its collectives succeeded and enough replicas participated. Otherwise, discard the
        gradients. A healing replica loads the fetched state here; if that fails, it counts as untrained until
        it heals from another peer.

        Args:
            timeout: for each collective still in flight. Default: the Manager's ``timeout``.

        Raises:
            QuorumTimeout: no quorum formed in time.
            CheckpointError: loading a peer's state failed repeatedly.
            UsageError: the training loop would produce a wrong result.
            ProcGuardError: more than ``max_retries`` consecutive steps failed.
            ReplicaGroupLost: another rank of this replica exited or did not vote. Exit this process too.
        """
        this = self._this_round("should_commit")
        limit = max(self._options.timeout, positive_or(self._options.timeout, "timeout", timeout))
        for work in tuple(this.pending):
            work.wait(timeout)
        self.wait_quorum()
        self._verify(this)
        self._load(this)
        if not this.standing:  # where nobody heals
            with self._phases.during(Phase.HEAL):
                self._transport.disallow_checkpoint()
        assert this.quorum is not None
        contributors = self._contributors()
        error = this.conclude()
        commits = error is None and not this.behind and self._are_enough(contributors)
        if self._formation.is_grouped:
            with self._phases.during(Phase.COLLECTIVE):
                commits = self._membership.vote(this.number, commits, VOTE_TIMEOUTS * limit.total_seconds())
        this.has_committed = commits
        if commits:
            self._state.commit(this.quorum.quorum_id.packed, len(contributors))
            self._step_reports.step(self._committed_step())
        else:
            self._state.fail()
        is_last = self._end_step(this.quorum)
        self._phases.progressed()
        self._mismatches = 0 if commits else self._mismatches + isinstance(error, CollectiveMismatch)
        if not is_last:
            self._check_retries(error)
        return commits

    # --- the last step ------------------------------------------------------------------------------

    def request_stop(self, scope: Literal["group", "job"] = "group", reason: str = "") -> None:
        """Request a graceful stop; see ``should_stop``. Safe in any thread or signal handler.

        Args:
            scope: "group" stops all ranks of this replica, and "job" stops all replicas.
            reason: shown in the logs.
        """
        self._stop.want(scope_of(scope), reason)

    def should_stop(self) -> bool:
        """Return whether the step that just ended was the last. If so, save and call ``shutdown``.

        All ranks that stop together see True after the same step. A replica that is waiting for a quorum
        stops on its own, with the state of the last committed step.
        """
        return self._stop.is_agreed

    # --- what one may ask ---------------------------------------------------------------------------

    def current_step(self) -> int:
        """Return the number of committed steps.

        During a step, once a call has waited for the quorum, this is the job's step, even on a replica that
        is still healing.
        """
        this = self._round
        if this is not None and this.behind and this.is_known and not this.concluded:
            return self._plan().step
        return self._committed_step()

    def has_healed(self) -> bool:
        """Return whether this replica loaded a peer's state in the current or most recent step."""
        return self._round is not None and self._round.has_healed

    def batches_committed(self) -> int:
        """Return the number of batches in all committed steps, summed over replicas."""
        return self._state.progress.batches

    def batch_number(self) -> int | None:
        """Return the job-wide index of this replica's batch in this step. Waits for the quorum.

        Selecting data by this index neither skips nor repeats samples. Returns None for a spare, or a replica
        that heals during the step. If an index is returned although ``is_participating`` is False, healing
        has failed.
        """
        self.wait_quorum()
        me, contributors = self._plan().replica_rank, self._contributors()
        return self.batches_committed() + contributors.index(me) if me in contributors else None

    def num_participants(self) -> int:
        """Return the number of contributing replicas, or 0 before the first step. Waits for the quorum."""
        if self._round is None:
            return 0
        self.wait_quorum()
        return len(self._contributors())

    def participating_rank(self) -> int | None:
        """Return this replica's rank among the contributors, or None. Waits for the quorum."""
        if self._round is None:
            return None
        self.wait_quorum()
        this, me = self._last_round("participating_rank"), self._plan().replica_rank
        contributors = self._contributors()
        return None if this.behind or me not in contributors else contributors.index(me)

    def members(self) -> tuple[Participant, ...]:
        """Return the replicas that will have this step's state. Waits for the quorum.

        They are ordered by rank, with replicas that heal in this step last. Empty before the first step.
        """
        if self._round is None:
            return ()
        self.wait_quorum()
        quorum, plan = self._round.quorum, self._plan()
        assert quorum is not None
        ranks = dict.fromkeys((*plan.contributors, *range(plan.replica_world_size)))
        return tuple([quorum.participants[rank] for rank in ranks if rank not in plan.waiting])

    def is_participating(self) -> bool:
        """Return whether this replica contributes gradients to this step. Waits for the quorum."""
        return self.participating_rank() is not None

    def is_in_step(self) -> bool:
        """Return whether ``start_quorum`` was called and ``should_commit`` has not finished."""
        return self._round is not None and not self._round.concluded

    def steps_begun(self) -> int:
        """Return the number of steps started, including those that did not commit."""
        return self._steps_begun

    @property
    def use_async_quorum(self) -> bool:
        """Whether the quorum forms during the forward pass."""
        return self._options.use_async_quorum

    def replica_id(self) -> str:
        """The name of this replica."""
        return self._replica_id

    def listening_pids(self) -> list[int]:
        """Return the PIDs of this rank's listeners: typically one, or none without proactive recovery."""
        return self._membership.listening_pids

    def errored(self) -> Exception | None:
        """Return the first error of this step, or None."""
        return self._round.error if self._round else None

    def failures(self) -> list[Notice]:
        """Return the notifications of peer failures and departures, oldest first."""
        return self._abort.failures()

    def hears_of_peers(self) -> bool:
        """Return whether proactive recovery is on and the lighthouse is reachable."""
        return self._membership.can_stand and not self._membership.lighthouse_is_away

    def on_failure(self, callback: Callable[[Notice], None]) -> None:
        """Call ``callback`` on a background thread whenever a peer fails or leaves.

        It must return quickly, because collectives are aborted afterward. Exceptions are logged.
        """
        self._abort.on_failure(callback)

    def divergences(self) -> list[Divergence]:
        """Return the differences that ``check_state_every`` has detected, oldest first."""
        return self._state_check.divergences()

    def on_divergence(self, callback: Callable[[Divergence], None]) -> None:
        """Call ``callback`` on a background thread when replicas have diverged.

        It is called on every replica of the quorum. Exceptions are logged.
        """
        self._state_check.on_divergence(callback)

    def report_error(self, error: Exception) -> None:
        """Prevent this step from committing, and abort its collectives. Thread-safe.

        A ``CollectiveError`` from an earlier quorum is ignored.
        """
        this = self._round
        if this is None:
            return
        present = this.quorum.quorum_id.packed if this.quorum else None
        if isinstance(error, CollectiveError) and error.quorum_id != present:
            return
        self._fail(this, error)

    def wrap_future(self, future: Any, default: Any, timeout: timedelta | None = None) -> Any:
        """Return a future that, on error, fails the current step and resolves to ``default``.

        ``should_commit`` waits for it, as for a collective.

        Args:
            future: a ``concurrent.futures`` future or, with a torch process group, a ``torch.futures`` one.
                The result has the same type.
            default: the value after an error.
            timeout: exceeding it is also an error. Default: the Manager's ``timeout``.
        """
        this = self._round
        wrapped = WrappedFuture(
            future,
            default,
            timeout=positive_or(self._options.timeout, "timeout", timeout),
            on_error=partial(self._fail, this) if this else lambda error: None,
            waiting=partial(self._phases.during, Phase.COLLECTIVE),
        )
        if this is not None:
            this.pending.append(wrapped)
        plain = wrapped.get_future()
        return plain if isinstance(future, Future) else self._convert_future(plain, default)

    # --- state --------------------------------------------------------------------------------------

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        """Register additional state for healing under ``key``."""
        self._state.register(key, load_state_dict, state_dict)

    def set_state_dict_fns(
        self, load_state_dict: Callable[[Any], None] | None, state_dict: Callable[[], Any] | None
    ) -> None:
        """Replace the state functions passed to the constructor. Does nothing if both are None."""
        if (load_state_dict is None) != (state_dict is None):
            raise UsageError("load_state_dict and state_dict are used together: pass both or neither")
        if load_state_dict is not None and state_dict is not None:
            self._state.register(DEFAULT_PART, load_state_dict, state_dict)

    def exclude_from_state_check(self, keys: Sequence[str]) -> None:
        """Exclude keys from ``check_state_every``. Unlike ``may_differ``, healing still copies them."""
        self._state_check.exclude(keys)

    def check_before_commit(self, check: Callable[[], None]) -> None:
        """Call ``check`` in every ``should_commit``. A ``UsageError`` fails the step and propagates."""
        self._commit_checks.append(check)

    def disallow_state_dict_read(self) -> None:
        """Prevent the state from being read for a peer while the training loop modifies it."""
        self._state.disallow_read()

    def allow_state_dict_read(self) -> None:
        """Undo ``disallow_state_dict_read``."""
        self._state.allow_read()

    def state_dict(self) -> dict[str, int]:
        """Return the step and batch counters. Save them in checkpoints along with the model."""
        return self._state.save_progress()

    def load_state_dict(self, state_dict: dict[str, int]) -> None:
        """Restore the counters returned by ``state_dict``."""
        self._state.load_progress(state_dict)
        if self._round is not None:
            self._round.has_committed = False  # so that the next step asks, and this replica heals if it must
        self._phases.progressed()

    def require_alike(self, description: str) -> Callable[[], None]:
        """Require all replicas to pass the same ``description``, such as a model's shapes.

        Call it in the same order on all replicas. One that differs from the up-to-date replicas raises
        ``UsageError``, and the others continue. Returns a function that removes the requirement.
        """
        line = description.replace("\n", " ")
        self._formation.alike.append(line)
        return partial(self._formation.alike.remove, line)

    # --- progress -----------------------------------------------------------------------------------

    def report_progress(self) -> None:
        """Reset ``progress_timeout`` from inside a long step."""
        if not self._is_inherited():
            self._phases.progressed()

    @contextmanager
    def pause_progress(self, why: str) -> Iterator[None]:
        """Suspend ``progress_timeout`` in a ``with`` block, such as a checkpoint or an evaluation."""
        if self._is_inherited():
            yield
            return
        _log.debug("Progress paused: %s", why)
        with self._phases.during(Phase.PAUSED):
            yield

    def shutdown(self, wait: bool = True) -> None:
        """Leave the job in good order: the others go on without waiting for this replica.

        Args:
            wait: let transfers that heal others finish first.
        """
        if self._closed or self._is_inherited():
            return
        self._closed = True
        self._step_reports.pause(True)
        self._membership.leave(self._committed_step())
        self._pg.shutdown()  # frees the quorum thread, should it be configuring
        self._transport.shutdown(wait=wait)
        self._quorum_thread.close(CLOSE_TIMEOUT_S)

    # --- inside -------------------------------------------------------------------------------------

    def _committed_step(self) -> int:
        return self._state.progress.step

    def _verify(self, this: Round) -> None:
        """Run the checks that follow the step's collectives."""
        try:
            for check in self._commit_checks:
                check()
        except UsageError as error:
            self._fail(this, UsageError(str(error)))
            raise
        confirm = getattr(self._pg, "confirm", None) if getattr(self._pg, "confirms_steps", False) else None
        has_peers = self._formation.checks_steps and self._plan().replica_world_size > 1
        if confirm is not None and has_peers and this.has_reduced and this.error is None:
            try:
                with self._phases.during(Phase.COLLECTIVE):
                    confirm(self.current_step()).wait(self._options.timeout)
            except CollectiveError as error:
                self._fail(this, without_frames(error))

    def _check_state(self) -> None:
        """A state that cannot be sent ends this replica now, not the whole job once somebody is to heal."""
        check: Callable[[Any], None] | None = getattr(self._transport, "check", None)
        if check is not None:
            check({"user": self._state.parts()})

    def _is_on_its_own(self) -> bool:
        return self._membership.group_world_size == 1 and self._membership.lighthouse_is_away

    def _announce_stop(self, scope: StopScope) -> None:
        self._membership.update_status(stops=scope)

    def _is_inherited(self) -> bool:
        """In a forked child, where locks may be taken for ever and the status is still the parent's."""
        return os.getpid() != self._pid

    def _check_owner(self) -> None:
        if self._is_inherited():
            raise UsageError(
                f"this Manager belongs to process {self._pid}; a forked child, such as a data loader, "
                "cannot use it"
            )
        if self._closed:
            raise UsageError("this Manager is shut down")
        self._membership.check_group()

    def _last_round(self, what: str) -> Round:
        """The step in progress, or the last one: asked for facts, not for work."""
        self._check_owner()
        if self._round is None:
            raise UsageError(f"{what} needs a quorum: call start_quorum first")
        return self._round

    def _this_round(self, what: str) -> Round:
        this = self._last_round(what)
        if this.concluded:
            raise UsageError(f"{what} was called outside a step: call start_quorum first")
        return this

    def _ask(self, this: Round) -> Future[None]:
        self._abort.begin_round()
        return self._quorum_thread.submit(partial(self._formation.run, this))

    def _stands(self, last: Round) -> bool:
        """Whether this step can be taken in the quorum of the last one, without asking."""
        return self._formation.can_go_on(last) and self._abort.goes_on(self._committed_step())

    def _ask_again(self) -> bool:
        """Ask for another quorum for the step in progress, if it has not used the standing one."""
        this = self._round
        return this is not None and this.reopen(partial(self._ask, this))

    def _fail(self, this: Round, error: Exception) -> None:
        """This step does not commit here; whoever waits for us in it need not wait any longer."""
        if self._is_inherited() or not this.fail(error):
            return
        _log.warning("Step %d will not commit: %s", self._committed_step(), str(error) or repr(error))
        if this.quorum is not None and not isinstance(error, CollectiveAborted):
            self._abort.end(this.quorum.quorum_id, f"error in step {self._committed_step()}")

    def _settle(self, last: Round) -> None:
        """The train loop went on without asking whether the step counts: it does not."""
        if last.concluded:
            return
        with self._phases.during(Phase.QUORUM):
            error = last.formed.exception()
        if last.quorum is not None:  # peers may wait for us in its collectives
            self._abort.end(last.quorum.quorum_id, "the training loop started another step")
            for work in last.pending:
                if isinstance(work, ManagedWork):  # has ended with the quorum; who lent its buffers is told
                    work.wait()
        if error is None:
            self._transport.disallow_checkpoint()
        last.conclude()
        self._state.fail()
        if last.quorum is not None:
            self._end_step(last.quorum)

    def _end_step(self, quorum: Quorum) -> bool:
        """All who were in this quorum may have agreed that its step was the last one. Returns whether."""
        is_last = self._stop.step_over(quorum)
        if is_last:
            why = self._stop.reason or "a stop was requested"
            _log.info("Step %d was the last one: %s", self._committed_step(), why)
            self._phases.expect_steps(False)
        return is_last

    def _plan(self) -> RecoveryPlan:
        assert self._round is not None and self._round.plan is not None
        return self._round.plan

    def _contributors(self) -> tuple[int, ...]:
        """Replica ranks whose gradients count in this step."""
        this, plan = self._round, self._plan()
        assert this is not None
        if this.contributors is None:
            contributors = plan.contributors
            if this.allow_heal and not self._options.use_async_quorum:  # they have healed before the step
                contributors = tuple(sorted({*range(plan.replica_world_size)} - {*plan.waiting}))
            if self._options.world_size_mode is WorldSizeMode.FIXED_WITH_SPARES:
                contributors = contributors[: self._options.min_replica_size]
            this.contributors = contributors
        return this.contributors

    def _are_enough(self, contributors: tuple[int, ...]) -> bool:
        plan = self._plan()  # in the first step of all, one contributes and the others only take over
        present = plan.replica_world_size if plan.initial else len(contributors)
        return present >= self._options.min_replica_size

    def _check_retries(self, error: Exception | None) -> None:
        if self._mismatches >= MISMATCHES_MAX:
            self._mismatches = 0
            raise UsageError(f"the replicas repeatedly called different collectives: {error}")
        failures, allowed = self._state.progress.commit_failures, self._options.max_retries
        if allowed is not None and failures > allowed:
            raise ProcGuardError(
                f"{failures} steps in a row did not commit, more than max_retries={allowed} allows; the last "
                f"error was: {error}"
            )

    def _load(self, this: Round) -> None:
        """Take over the state that was fetched, if one was."""
        state, this.state = this.state, None
        if state is None:
            return
        if name := self._state.assigned_since(this.snapshot):
            _log.info("The training loop assigned %r during the step; healing before the next step", name)
            self._heals_first = True
            return
        try:
            with self._phases.during(Phase.HEAL):
                self._state.load(state)
        except CheckpointError as error:
            self._failed_loads += 1
            if self._failed_loads >= LOADS_MAX:
                raise
            _log.warning("%s; trying again, from another source if there is one", error, exc_info=True)
            return  # still behind: contributes zeros, and its peers' step goes on
        self._failed_loads = 0
        this.behind, this.has_healed = False, True
        _log.info("Healed: this replica is at step %d", self._committed_step())

    def _call_later(self, delay_s: float, call: Callable[[], None]) -> None:
        self._membership.call_later(delay_s, call)

    def _update_status(self, phase: Phase, progress: int) -> None:
        self._membership.update_status(phase=phase, progress=progress, step=self._committed_step())
        self._step_reports.pause(phase in _WITHOUT_STEPS)
        if self._progress_bound is not None:
            self._progress_bound.see(phase, self._committed_step())

    def _bound_progress(self, timeout_s: float) -> None:
        """Not at once: the train loop holds a lock."""
        self._membership.call_later(0.0, partial(self._membership.bound_progress, timeout_s))


def _divide(buffers: Sequence[Any], divisor: int) -> None:
    scaled(buffers, divisor)
    finish_writes(buffers)
