"""The ``procguard-lighthouse`` command, which runs the quorum server.

It exits with code 0 on SIGINT and SIGTERM, and with code 2 if it cannot start. A lighthouse that a launcher
has started ignores those signals (see ``_stop_signals``).

Command lines for torchft's lighthouse also work: flags may use underscores, ``--bind`` may include the port,
and torchft's two polling intervals are ignored with a log message.

The *epoch* numbers the lighthouse's starts. It is part of the IDs that replicas get, so it must never repeat.
The state directory stores it, and shows a restarted lighthouse that it must wait for its earlier replicas.
"""

from __future__ import annotations

from procguard.containment import error_log
from procguard.system import ctrl_c

if __name__ == "__main__":
    ctrl_c.quiet_start()

import contextlib
import gc
import ipaddress
import logging
import os
import signal
import socket
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, get_args

import click

from procguard.config.lighthouse import LighthouseConfig, load_lighthouse_config
from procguard.env import Address
from procguard.errors import ProcGuardError, StateError
from procguard.exit_codes import USAGE
from procguard.lighthouse.core import Core
from procguard.lighthouse.epoch_file import EpochFile, default_directory, first_epoch
from procguard.lighthouse.events import LighthouseOptions
from procguard.lighthouse.health.records import HealthOptions
from procguard.lighthouse.page_process import page_process
from procguard.lighthouse.service import Service
from procguard.system.helper_process import linger_after_parent_exit
from procguard.system.logs import log_output
from procguard.system.network.webhook import Webhook, url_digest
from procguard.system.promptness import lock_mapped_pages, request_short_time_slice
from procguard.system.signals import HELPER_STOP_SIGNAL, JOB_WIDE_SIGNALS
from procguard.transport.zmq.job_keys import server_keys
from procguard.transport.zmq.key_files import read_server
from procguard.transport.zmq.lighthouse_transport import ZmqLighthouseTransport
from procguard.wire.codec import WIRE
from procguard.wire.messages import Settings

logger = logging.getLogger("procguard.lighthouse")  # __name__ is "__main__" under python -m


_IGNORED_TORCHFT_FLAGS = ("quorum_tick_ms", "failure_tick_ms")


class _CannotStart(click.ClickException):
    exit_code = USAGE


def _with_hyphens(name: str) -> str:
    return name.replace("_", "-")


def _setting(key: str, text: str) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Build the click option for a ``LighthouseConfig`` field. An omitted option has the value None."""
    field = LighthouseConfig.model_fields[key]
    default = field.default
    kind = type(default) if isinstance(default, int) else str
    choices = get_args(field.annotation) if kind is str and default else ()
    return click.option(
        "--" + _with_hyphens(key),
        key,
        type=click.Choice(choices, case_sensitive=key != "log_level") if choices else kind,
        is_flag=kind is bool,
        default=None,
        help=f"{text}  [default: {default}]" if default else text,
    )


@click.command(
    context_settings={"help_option_names": ["-h", "--help"], "token_normalize_func": _with_hyphens}
)
@click.option(
    "--config",
    type=click.Path(path_type=Path),
    help="YAML configuration file. Flags and environment variables take precedence.",
)
@_setting("port", "Port for trainers. Notifications use the next port. Use 0 to pick free ports.")
@_setting("bind", "IP address to listen on, with an optional port, such as [::]:29510.")
@_setting("keys", "Key directory from `procguard keys new`. Enables authentication and encryption.")
@_setting("insecure", "Allow binding to a non-loopback address without authentication.")
@_setting("min_replicas", "Minimum number of replica groups in a quorum.")
@_setting("heartbeat_interval_ms", "Interval between heartbeats from a replica.")
@_setting("heartbeat_timeout_ms", "Mark a replica as failed after this long without a heartbeat.")
@_setting(
    "thread_heartbeat_timeout_ms",
    "Heartbeat timeout for replicas that send heartbeats from a thread of the trainer.",
)
@_setting("disconnect_grace_ms", "How long a replica may take to reconnect.")
@_setting("join_timeout_ms", "How long a quorum waits for live replicas that have not requested it.")
@_setting(
    "standing_lease_ms",
    "How long replicas keep training while the lighthouse is unreachable. Use 0 to request a quorum "
    "for every step.",
)
@_setting(
    "stall_timeout_ms",
    "Report a job as stalled after this long without a committed step. By default it is learned.",
)
@_setting(
    "quarantine_after", "Quarantine a replica after it caused this many failed steps. Use 0 to disable."
)
@_setting("quarantine_backoff_ms", "Wait before a quarantined replica's first probe. It doubles each time.")
@_setting("quarantine_probes", "Number of failed probes after which a replica exits with code 94.")
@_setting("evict_stragglers", "Quarantine stragglers if the job would be faster without them.")
@_setting("webhook_url", "URL to which failures, stalls and quarantines are posted as JSON.")
@_setting("state_dir", "Directory that stores the lighthouse's generation number (epoch) across restarts.")
@_setting("http_port", "Port for the dashboard and HTTP API. Use 0 to disable them.")
@_setting(
    "http_host", "IP address for the dashboard and HTTP API. A non-loopback address requires an API token."
)
@_setting("log_format", "Log format: plain text, or one JSON object per line.")
@_setting("log_level", "Minimum severity of log messages.")
@click.option("--quorum-tick-ms", type=int, hidden=True)
@click.option("--failure-tick-ms", type=int, hidden=True)
@click.option("--owner", nargs=2, default=("", ""), hidden=True)
@click.option("--job-public-key", default="", hidden=True)
@click.version_option(package_name="procguard")
def main(config: Path | None, owner: tuple[str, str], job_public_key: str, **flags: object) -> None:
    """Run the lighthouse, which detects replica failures and forms quorums.

    Each setting is also available as an environment variable (PROCGUARD_LIGHTHOUSE_MIN_REPLICAS=2) and as a
    key in the --config file. Durations are in milliseconds.
    """
    ticks = [f"--{key}" for key in _IGNORED_TORCHFT_FLAGS if flags.pop(key) is not None]
    try:
        settings = load_lighthouse_config(config, flags)
        with ctrl_c.Interruptible(), log_output(settings.log_format, settings.log_level):
            if ticks:
                logger.info("The lighthouse is event-driven: %s ignored", " and ".join(ticks))
            _serve(settings, *owner, job_public_key)
    except ProcGuardError as error:
        raise _CannotStart(str(error)) from None
    except Exception as error:
        error_log.record_if_internal(error, "lighthouse", "the lighthouse has exited")
        raise


def _serve(config: LighthouseConfig, owner: str, launch: str, job_public_key: str) -> None:
    """Bind the ports, and run the lighthouse until a stop signal arrives.

    Args:
        owner: the ID of the launcher that has started this lighthouse inside its job (*embedded*), or empty.
        launch: the settings that identify that launcher's job.
        job_public_key: if set, the key of the job's clients. It replaces ``config.keys``.
    """
    # This and ``lock_mapped_pages`` keep replies prompt on a host that is short of CPU time or memory.
    request_short_time_slice()
    WIRE.prepare()
    # Exclude imported objects from garbage collection. Scanning them could delay replies by 5 ms.
    gc.freeze()
    with contextlib.ExitStack() as stack:
        keys = read_server(config.keys) if config.keys else None
        if job_public_key:
            keys = server_keys(job_public_key)
        state = _open_state(config)
        if state:
            stack.callback(state.close)
        transport = ZmqLighthouseTransport(config.bind, config.port, keys)
        stack.enter_context(contextlib.closing(transport))
        epoch = state.epoch if state else first_epoch(_wall_clock_ms())
        options = LighthouseOptions(
            _cluster_settings(config),
            config.min_replicas,
            transport.notice_port,
            bool(state and state.restarted),
            _health_options(config),
            owner,
            launch,
            url_digest(config.webhook_url or ""),
            config.http_port,
        )
        core = Core(options, epoch, time.monotonic())
        lock_mapped_pages()
        # An elastic agent may have spawned this lighthouse. If the agent is killed, stay up long enough to
        # broadcast that its workers have exited.
        linger_after_parent_exit(0.2)
        alert = None
        if config.webhook_url:
            alert = stack.enter_context(contextlib.closing(Webhook(config.webhook_url))).send
        service = Service(core, transport, state.persist if state else lambda epoch: None, alert=alert)
        with _stop_signals(transport.wake, is_embedded=bool(owner)) as received:
            _log_startup(config, transport, epoch, has_job_key=bool(job_public_key))
            directory = state.path.parent if state else None
            with page_process(config, transport.port, directory):
                service.run(stop=lambda: bool(received))
        logger.info("Lighthouse stopped by %s", signal.Signals(received[0]).name)


def _open_state(config: LighthouseConfig) -> EpochFile | None:
    """Open the state directory. Failure is fatal for an explicit ``--state-dir``, but not for the default."""
    if config.state_dir is not None:
        return _open_epoch_file(config.state_dir)
    # Saved state is useful only if replicas can reconnect after a restart. They cannot with port 0, which
    # picks a new port on each start.
    if config.port == 0:
        return None
    directory = default_directory(config.port, os.environ)
    if directory is None:
        logger.warning("No home directory; deriving the epoch from the clock. Set --state-dir to persist it")
        return None
    try:
        return _open_epoch_file(directory)
    except StateError as error:
        logger.warning("Continuing without a state directory; deriving the epoch from the clock: %s", error)
        return None


def _open_epoch_file(directory: Path) -> EpochFile:
    state = EpochFile(directory, _wall_clock_ms())
    if state.corrupt_file_path:
        logger.warning("%s could not be parsed and was moved to %s", state.path, state.corrupt_file_path)
    if state.save_error:
        logger.warning("Failed to save epoch %d: %s", state.epoch, state.save_error)
    return state


def _wall_clock_ms() -> int:
    return time.time_ns() // 1_000_000


def _cluster_settings(config: LighthouseConfig) -> Settings:
    return Settings(
        config.heartbeat_interval_ms / 1000,
        config.heartbeat_timeout_ms / 1000,
        config.thread_heartbeat_timeout_ms / 1000,
        config.disconnect_grace_ms / 1000,
        config.join_timeout_ms / 1000,
        config.standing_lease_ms / 1000,
        observer_wait_s=5.0,
    )


def _health_options(config: LighthouseConfig) -> HealthOptions:
    return HealthOptions(
        config.stall_timeout_ms / 1000,
        config.quarantine_after,
        config.quarantine_backoff_ms / 1000,
        config.quarantine_probes,
        config.evict_stragglers,
    )


@contextlib.contextmanager
def _stop_signals(wake: Callable[[], None], *, is_embedded: bool) -> Iterator[list[int]]:
    """Record each stop signal in the yielded list, and call ``wake`` for the first one.

    Only its launcher stops an embedded lighthouse. Slurm and systemd send SIGTERM to every process of a job,
    and the replicas then need the lighthouse to agree on their last step.
    """
    received: list[int] = []

    def receive(number: int, frame: object) -> None:
        received.append(number)
        if len(received) == 1:
            wake()

    for number in (HELPER_STOP_SIGNAL,) if is_embedded else (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, receive)
    for number in JOB_WIDE_SIGNALS if is_embedded else (signal.SIGUSR1, signal.SIGUSR2):  # meant for trainers
        signal.signal(number, signal.SIG_IGN)
    yield received


def _log_startup(
    config: LighthouseConfig, transport: ZmqLighthouseTransport, epoch: int, *, has_job_key: bool
) -> None:
    is_wildcard = ipaddress.ip_address(config.bind).is_unspecified
    address = Address(socket.gethostname() if is_wildcard else config.bind, transport.port)
    fields = {"address": str(address), "port": transport.port, "notice_port": transport.notice_port}
    logger.info(
        "Lighthouse listening on %s, notifications on port %d, epoch %d",
        Address(config.bind, transport.port),
        transport.notice_port,
        epoch,
        extra={"fields": {**fields, "epoch": epoch}},
    )
    logger.info("In each trainer: export PROCGUARD_LIGHTHOUSE=%s", address)
    if config.keys:
        logger.info(
            "Authentication is enabled: each trainer needs PROCGUARD_KEYS=NAME.key, from %s/members",
            config.keys,
        )
    elif not has_job_key and not ipaddress.ip_address(config.bind).is_loopback:
        logger.warning(
            "Insecure: authentication is disabled, so any client that can reach these ports can evict "
            "replicas"
        )


if __name__ == "__main__":
    main()
