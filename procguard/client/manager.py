"""``Manager``: fault tolerance in the train loop. One quorum, one collective, one decision a step.

::

    manager = Manager(pg=RingProcessGroup(), load_state_dict=load, state_dict=save, min_replica_size=2)
    while manager.current_step() < STEPS:
        manager.start_quorum()                   # overlaps with the forward pass
        gradients = compute()
        manager.allreduce(gradients).wait()      # never raises, ends at once when a peer dies
        if manager.should_commit():
            optimizer_step(gradients)
    manager.shutdown()

Names, order and defaults are torchft's. How a step goes is in ``replica``; here it is wired: the lighthouse
over ZeroMQ, the listener in a process of its own, checkpoints over HTTP.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from datetime import timedelta
from functools import partial
from typing import Any, Literal

from procguard.client.checkpoint.transport import CheckpointTransport, HTTPTransport
from procguard.client.membership.connect import Endpoint, become_member
from procguard.client.membership.lighthouse_client import local_address_toward
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Identity, Membership
from procguard.client.options import ManagerOptions, heals_divergence, names_of_keys
from procguard.client.step.process_group import ProcessGroup
from procguard.client.step.replica import Replica, StepOptions, WorldSizeMode
from procguard.client.step.state_check import StateCheck
from procguard.client.step.stop import scope_of
from procguard.client.stop_signals import StopSignals
from procguard.client.stop_timer import stop_timer
from procguard.client.uncaught import exit_by_error
from procguard.errors import UsageError

__all__ = ["Manager", "WorldSizeMode"]

MINUTE = timedelta(seconds=60)
QUORUM_TIMEOUT = timedelta(minutes=10)
"""Longer than torchft's, which ends replicas that are well: others may evaluate or write a checkpoint
meanwhile, or the lighthouse be started anew."""


class Manager(Replica):
    """One replica's fault tolerance.

    Construction joins the lighthouse. Make it in the main thread: the kernel then tells of this process's
    death within a millisecond, whatever its size. From then on a process that one of ProcGuard's errors ends
    exits with a status of ``procguard.exit_codes``.

    Args:
        pg: the process group that reduces across replicas; configured anew for each quorum.
        load_state_dict, state_dict: take over and give out the train loop's state. Allowed in it: None, bool,
            int, float, str, bytes, list, tuple, dict with str or int keys, arrays and tensors.
        min_replica_size: fewer replicas than this commit no step.
        use_async_quorum: let the quorum form while the forward pass runs; a healing replica then contributes
            nothing to the step in which it heals.
        timeout: for collectives, configuration and healing: longer than the state takes to be fetched, since
            the others wait in a collective meanwhile.
        quorum_timeout: for a quorum to form. The log says what it waits for.
        connect_timeout: for the lighthouse to answer at first.
        rank, world_size: of this process in its replica group; None: RANK and WORLD_SIZE, or 0 of 1.
        init_sync: before the first step all take over the state of one replica.
        max_retries: how many steps in a row may fail to commit before ``should_commit`` raises; None: any.
        quorum_retries: how often a quorum that timed out is asked for again.
        store_addr, store_port, port: of torchft's signature; not needed here, nor is PROCGUARD_MANAGER_PORT:
            rank 0 serves its group on a free port, which the others hear of from the lighthouse.
        hostname: the address peers reach this machine at; None: the one it reaches the lighthouse from.
        heartbeat_interval: accepted for torchft's sake; the lighthouse gives the interval to all.
        checkpoint_transport: None: ``HTTPTransport``.
        job_id: jobs on one lighthouse never see each other.
        proactive_recovery: None: PROCGUARD_PROACTIVE_RECOVERY, or True. False spawns no listening process,
            and no notice aborts anything: a survivor waits for its collective's own error or timeout.
        progress_timeout: declare this replica failed when it computes for longer without a sign of progress;
            "auto": for ten times as long as it usually does, learned while it trains, and 30 s at least.
        check_state_every: compare the replicas' states, to the last bit, each time so many steps have been
            committed; 0: never. Give all replicas the same. It reads once what ``state_dict`` returns.
        on_divergence: "report": tell of those that differ (``divergences``, the log, ``procguard status``);
            "heal": they also take over the state of the majority, where there is one.
        may_differ: keys of the state whose values are each replica's own, such as ``["rng", "loader"]``;
            batch norm's statistics are never compared.
        stop_signals: such as ``["SIGTERM", "SIGUSR1"]``: each asks for a stop instead of ending this process.
            Then ``should_stop`` says to all ranks after which step they end.
        stop_scope: what stops at such a signal: "group", this replica, or "job", all replicas. The same holds
            for the moment that PROCGUARD_STOP_AT names, as ``procguard-run --from-slurm`` sets it.

    Raises:
        UsageError: an argument or a variable cannot work.
        LighthouseUnreachable, LighthouseRejected: it could not join within ``connect_timeout``.
    """

    def __init__(
        self,
        pg: ProcessGroup,
        load_state_dict: Callable[[Any], None] | None,
        state_dict: Callable[[], Any] | None,
        min_replica_size: int,
        use_async_quorum: bool = True,
        timeout: timedelta = MINUTE,
        quorum_timeout: timedelta = QUORUM_TIMEOUT,
        connect_timeout: timedelta = MINUTE,
        rank: int | None = None,
        world_size: int | None = None,
        world_size_mode: WorldSizeMode = WorldSizeMode.DYNAMIC,
        store_addr: str | None = None,
        store_port: int | None = None,
        lighthouse_addr: str | None = None,
        replica_id: str | None = None,
        port: int | None = None,
        hostname: str | None = None,
        heartbeat_interval: timedelta | None = None,
        checkpoint_transport: CheckpointTransport | None = None,
        init_sync: bool = True,
        max_retries: int | None = None,
        quorum_retries: int = 0,
        *,
        job_id: str | None = None,
        proactive_recovery: bool | None = None,
        progress_timeout: timedelta | Literal["auto"] | None = None,
        check_state_every: int = 0,
        on_divergence: Literal["report", "heal"] = "report",
        may_differ: Collection[str] = (),
        stop_signals: Sequence[str | int] = (),
        stop_scope: Literal["group", "job"] = "group",
    ) -> None:
        exit_by_error()
        if not callable(getattr(pg, "advertise", None)):
            kind = f"{type(pg).__module__}.{type(pg).__qualname__}"
            raise UsageError(
                f"pg is a {kind}, which this Manager cannot configure; take ProcessGroupGloo or "
                "ProcessGroupNCCL of procguard.adapters.torch"
            )
        options = ManagerOptions.resolve(
            lighthouse_addr=lighthouse_addr,
            job_id=job_id,
            replica_id=replica_id,
            min_replica_size=min_replica_size,
            group_rank=rank,
            group_world_size=world_size,
            timeout=timeout,
            quorum_timeout=quorum_timeout,
            connect_timeout=connect_timeout,
            quorum_retries=quorum_retries,
            max_retries=max_retries,
            progress_timeout=progress_timeout,
            proactive_recovery=proactive_recovery,
            hostname=hostname,
            check_state_every=check_state_every,
        )
        if not isinstance(world_size_mode, WorldSizeMode):
            known = " or ".join(map(str, WorldSizeMode))
            raise UsageError(f"world_size_mode is {world_size_mode!r}; give {known}")
        state_check = StateCheck(
            options.check_state_every,
            heals=heals_divergence(on_divergence),
            left_out=names_of_keys(may_differ),
            device_sums=device_sums,
        )
        self._stop_signals, scope = StopSignals(stop_signals), scope_of(stop_scope)
        step_options = StepOptions(
            options.min_replica_size,
            use_async_quorum,
            world_size_mode,
            init_sync,
            options.timeout,
            options.quorum_timeout,
            options.quorum_retries,
            options.max_retries,
            learns_progress=options.progress_timeout == "auto",
            may_differ=names_of_keys(may_differ),
            authenticates=options.keys is not None,
        )
        host = hostname or getattr(pg, "given_host", None)
        host = host or local_address_toward(
            options.lighthouse.host, options.lighthouse.port, options.connect_timeout.total_seconds()
        )
        transport = checkpoint_transport or HTTPTransport(options.timeout)
        try:
            super().__init__(
                step_options,
                options.replica_id,
                host,
                pg,
                transport,
                load_state_dict,
                state_dict,
                partial(join, options, host),
                state_check=state_check,
            )
        except BaseException:
            transport.shutdown(wait=False)
            raise
        where = f"at replica {options.replica_id}"
        self._stop_signals.install(lambda name: self._stop.want(scope, f"{name} {where}"))
        self._stop_timer = stop_timer(
            options.stop_at, partial(self._stop.want, scope, "the job's time is nearly over")
        )

    def shutdown(self, wait: bool = True) -> None:
        """Leave the job in good order: the others go on without waiting for this replica.

        Args:
            wait: let transfers that heal others finish first.
        """
        super().shutdown(wait)
        self._stop_signals.close()
        self._stop_timer.cancel()


def device_sums(tensors: Sequence[Any], row_bytes: int) -> Sequence[bytes]:
    """Of tensors on a GPU, which nobody has without torch."""
    from procguard.adapters.torch.state_checksum import device_sums as of_torch  # it loads torch

    return of_torch(tensors, row_bytes)


def join(options: ManagerOptions, advertised: str, observer: FailureObserver) -> Membership:
    """Become a member over ZeroMQ.

    Raises:
        LighthouseUnreachable, LighthouseRejected: it could not join within ``connect_timeout``.
    """
    progress_timeout = options.progress_timeout
    identity = Identity(
        options.job_id,
        options.replica_id,
        options.min_replica_size,
        progress_timeout.total_seconds() if isinstance(progress_timeout, timedelta) else 0.0,
        options.group_rank,
        options.group_world_size,
        options.group_run,
    )
    endpoint = Endpoint(options.lighthouse, options.where, options.keys)
    timeout_s = options.connect_timeout.total_seconds()
    return become_member(
        endpoint, identity, advertised, observer, connect_timeout_s=timeout_s, proactive=options.proactive
    )
