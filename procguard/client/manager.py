"""``Manager``: fault tolerance for a training loop.

::

    manager = Manager(pg=RingProcessGroup(), load_state_dict=load, state_dict=save, min_replica_size=2)
    while manager.current_step() < STEPS:
        manager.start_quorum()                   # overlaps with the forward pass
        gradients = compute()
        manager.allreduce(gradients).wait()      # returns immediately if a peer fails
        if manager.should_commit():
            optimizer_step(gradients)
    manager.shutdown()

The constructor accepts torchft's arguments. The base class ``Replica`` implements the training step.
``Manager`` connects it to the lighthouse (the quorum server), the listener (the trainer's monitor process)
and the checkpoint transport.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from dataclasses import replace
from datetime import timedelta
from functools import partial
from typing import Any, Literal

from procguard.client.healing.transport import CheckpointTransport, HTTPTransport
from procguard.client.job_key import find_job_key, key_for
from procguard.client.membership.lighthouse_client import local_address_toward
from procguard.client.membership.listener_supervisor import FailureObserver
from procguard.client.membership.membership import Membership
from procguard.client.options import QUORUM_TIMEOUT, ManagerOptions, parse_may_differ, should_heal_divergence
from procguard.client.step.process_group import ProcessGroup, as_process_group
from procguard.client.step.replica import Replica, StepOptions, WorldSizeMode
from procguard.client.step.state_check import StateCheck
from procguard.client.step.stop import scope_of
from procguard.client.stop_signals import StopSignals
from procguard.client.stop_timer import stop_timer
from procguard.client.uncaught import install_exit_hook
from procguard.env import TrainerSettings
from procguard.errors import UsageError
from procguard.transport.zmq.keys import MemberKeys

__all__ = ["Manager", "WorldSizeMode"]

MINUTE = timedelta(seconds=60)


class Manager(Replica):
    """Coordinates one rank of a replica with the rest of the job.

    The constructor registers with the lighthouse. Call it from the main thread. The fastest crash detection
    relies on a mutex that the calling thread holds, so it only works while that thread is alive. Once the
    Manager exists, an uncaught ProcGuard error exits the process with a code from ``procguard.exit_codes``.

    Args:
        pg: the process group that reduces across replicas. It is reconfigured for each quorum.
        load_state_dict: loads a peer's training state when this replica has to catch up (*heal*).
        state_dict: returns the training state, which may contain None, bool, int, float, str, bytes, lists,
            tuples, dicts with str or int keys, arrays, tensors and DTensors. It is called in each of the
            first two steps, whenever replicas compare their states, and in steps in which a replica may need
            to heal, such as when one joins. It must not call collectives.
        min_replica_size: minimum number of replicas required to commit a step.
        use_async_quorum: form the quorum during the forward pass. A replica then contributes no gradients to
            the step in which it heals.
        timeout: timeout for collectives and process group reconfiguration. A state transfer fails if no data
            arrives for this long. A slow transfer can outlast ``timeout`` and still succeed, but that step's
            collectives then time out and the step is discarded.
        quorum_timeout: how long to wait for a quorum. The log shows which replicas are missing.
        connect_timeout: how long to wait for the lighthouse's first response.
        rank: rank within the replica. Default: ``RANK``, or 0.
        world_size: number of ranks in the replica. Default: ``WORLD_SIZE``, or 1.
        world_size_mode: whether replicas beyond ``min_replica_size`` contribute or are spares.
        lighthouse_addr: ``host:port``. Default: ``PROCGUARD_LIGHTHOUSE``.
        replica_id: name of the replica. Default: ``REPLICA_ID``, ``REPLICA_GROUP_ID``, or a generated name.
        init_sync: copy one replica's state to all others in the first step.
        max_retries: consecutive failed steps allowed before ``should_commit`` raises. None means no limit.
        quorum_retries: number of retries after a quorum request times out.
        store_addr, store_port, port, heartbeat_interval: ignored, and accepted only for compatibility with
            torchft. ``PROCGUARD_MANAGER_PORT`` is also ignored.
        hostname: the address at which peers reach this machine. Default: the process group's ``host``, or the
            local address that routes to the lighthouse.
        checkpoint_transport: transfers state for healing. Default: ``HTTPTransport``.
        job_id: separates jobs that share a lighthouse.
        proactive_recovery: start a monitor process, and abort collectives as soon as the lighthouse reports a
            failed peer. If False, collectives block until they fail or time out. Default:
            ``PROCGUARD_PROACTIVE_RECOVERY``, or True.
        progress_timeout: mark this replica as failed if its training code makes no progress for this long.
            With "auto", the timeout is at least 15 seconds and normally at least ten times the usual step
            time, and runs only while other replicas are waiting for this one.
        check_state_every: compare checksums of the replicas' states every N committed steps; 0 disables the
            check. Use the same value on all replicas.
        on_divergence: "report" shows diverged replicas in ``divergences()``, the log and ``procguard
            status``. With "heal", diverged replicas also load the majority's state, if there is a majority.
        may_differ: keys of the state that are specific to each replica, such as ``["rng", "loader"]``. They
            are neither compared nor overwritten by healing. Batch norm statistics are never compared.
        stop_signals: signals that request a graceful stop instead of terminating the process, such as
            ``["SIGTERM", "SIGUSR1"]``. See ``should_stop``.
        stop_scope: "group" stops this replica, and "job" stops all replicas. Applies to ``stop_signals`` and
            to the deadline in ``PROCGUARD_STOP_AT``.
        on_nonfinite: what to do with NaN or infinite gradients: "ignore", "warn", or "exclude" them from the
            average. Use the same value on all replicas. ``PROCGUARD_ON_NONFINITE`` overrides it. Default:
            "ignore".

    Raises:
        UsageError: an argument or environment variable is invalid.
        LighthouseUnreachable: the lighthouse did not respond within ``connect_timeout``.
        LighthouseRejected: the lighthouse rejected this replica.
    """

    def __init__(
        self,
        pg: ProcessGroup | Any,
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
        on_nonfinite: Literal["ignore", "warn", "exclude"] | None = None,
    ) -> None:
        install_exit_hook()
        pg = as_process_group(pg)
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
            on_nonfinite=on_nonfinite,
        )
        if not isinstance(world_size_mode, WorldSizeMode):
            known = " or ".join(map(str, WorldSizeMode))
            raise UsageError(f"world_size_mode is {world_size_mode!r}; use {known}")
        state_check = StateCheck(
            options.check_state_every,
            heal_on_divergence=should_heal_divergence(on_divergence),
            excluded_keys=parse_may_differ(may_differ),
            device_sums=device_sums,
        )
        self._stop_signals = StopSignals(stop_signals)
        scope = scope_of(stop_scope)
        options = replace(options, keys=self._choose_keys(options))
        step_options = StepOptions(
            options.min_replica_size,
            use_async_quorum,
            world_size_mode,
            init_sync,
            options.timeout,
            options.quorum_timeout,
            options.quorum_retries,
            options.max_retries,
            learns_progress=options.has_auto_timeout,
            may_differ=parse_may_differ(may_differ),
            authenticates=options.keys is not None,
            on_nonfinite=options.on_nonfinite,
        )
        host = hostname or pg.given_host
        host = host or local_address_toward(
            options.lighthouse.host, options.lighthouse.port, options.connect_timeout_s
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
                partial(self._join, options, host),
                state_check=state_check,
            )
        except BaseException:
            transport.shutdown(wait=False)
            raise
        self._expected_replicas = TrainerSettings.read().num_replica_groups or 0
        where = f"at replica {options.replica_id}"
        self._stop_signals.install(lambda name: self._stop_handler.request(scope, f"{name} {where}"))
        self._stop_timer = stop_timer(
            options.stop_at,
            partial(self._stop_handler.request, scope, "the job is approaching its time limit"),
        )

    @property
    def expected_replicas(self) -> int:
        """How many replicas contribute in a healthy job.

        This is the larger of ``NUM_REPLICA_GROUPS`` and ``min_replica_size``. With ``FIXED_WITH_SPARES``, it
        is always ``min_replica_size``.
        """
        has_spares = self._options.world_size_mode is WorldSizeMode.FIXED_WITH_SPARES
        return max(self._options.min_replica_size, 0 if has_spares else self._expected_replicas)

    def _choose_keys(self, options: ManagerOptions, checkpoint_dir: str = "") -> MemberKeys | None:
        """Return the lighthouse's credentials. If none are given, search the checkpoint directory."""
        settings = TrainerSettings.read()
        address = options.lighthouse
        if options.keys is None and (directory := checkpoint_dir or settings.checkpoint_dir):
            timeout_s = options.connect_timeout_s
            return find_job_key(address, options.lighthouse_description, str(directory), settings, timeout_s)
        return key_for(address, options.keys, settings)

    def _join(self, options: ManagerOptions, host: str, observer: FailureObserver) -> Membership:
        return Membership(options, host, observer)

    def shutdown(self, wait: bool = True, *, finished: bool | None = None) -> None:
        """Leave the job gracefully. The other replicas continue without waiting.

        Args:
            wait: first let peers finish healing from this replica.
            finished: whether training is complete, which determines the job's outcome. By default, training
                counts as complete unless ``should_stop()`` is true or an exception is being handled.
        """
        super().shutdown(wait, finished=finished)
        self._stop_timer.cancel()
        self._stop_signals.close()


def device_sums(tensors: Sequence[Any], row_bytes: int, weights: bytes = b"") -> Sequence[bytes]:
    """Checksum tensors on their device, viewing each tensor's memory as rows of ``row_bytes`` bytes."""
    from procguard.arrays.device_sums import device_sums as torch_device_sums  # imports torch

    return torch_device_sums(tensors, row_bytes, weights)
