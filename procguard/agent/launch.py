"""``elastic_launch``: runs a function or a command as the workers of a job.

    values = elastic_launch(LaunchConfig(min_nodes=1, max_nodes=1, nproc_per_node=4), train)(learning_rate)

The API mirrors ``torch.distributed.launcher.api``.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field, fields, replace
from math import inf
from typing import Any, Literal

from procguard.agent.agent import STOP_SIGNALS, LocalElasticAgent
from procguard.agent.endpoints import Mode, Plan, RendezvousOptions
from procguard.agent.failures import launcher_exit_code, report, root_cause
from procguard.agent.files.error_files import propagate_error
from procguard.agent.files.logs import DefaultLogsSpecs
from procguard.agent.link import GroupLink
from procguard.agent.narration.account import Account
from procguard.agent.nodes import choose_plan, join_job
from procguard.agent.spec import Entrypoint, OnAgentDeath, RunResult, WorkerSpec
from procguard.agent.torch_compat import plugins
from procguard.agent.warm.standby import Standby
from procguard.agent.watch.health_port import report_healthy
from procguard.client.rendezvous.rounds import Rendezvous
from procguard.errors import AgentError, ChildFailedError, UsageError
from procguard.snapshots.storage.locations import absolute
from procguard.system.text import printable_lines

CHECKPOINT_DIR_VARIABLE = "PROCGUARD_CHECKPOINT_DIR"
TIMEOUT_VARIABLE = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
PREFIX_VARIABLE = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"
SHUTDOWN_TIMEOUT_S = 30.0


@dataclass
class LaunchConfig:
    """Job settings for :class:`elastic_launch`. See ``procguard-run --help`` for their meaning.

    The fields up to ``shutdown_timeout`` match ``torch.distributed.launcher.api.LaunchConfig``.
    ``monitor_interval``, ``start_method`` and ``metrics_cfg`` are accepted but have no effect.
    """

    min_nodes: int
    max_nodes: int
    nproc_per_node: int
    logs_specs: DefaultLogsSpecs | None = None
    run_id: str = ""
    role: str = "default_role"
    rdzv_endpoint: str = ""
    rdzv_backend: str = "static"
    rdzv_configs: dict[str, Any] = field(default_factory=dict)
    rdzv_timeout: int = -1
    max_restarts: int = 3
    monitor_interval: float = 0.1
    start_method: str = "spawn"
    log_line_prefix_template: str | None = None
    local_addr: str | None = None
    event_log_handler: str = "null"
    signals_to_handle: str = ",".join(STOP_SIGNALS)
    duplicate_stdout_filters: list[str] | None = None
    duplicate_stderr_filters: list[str] | None = None
    virtual_local_rank: bool = False
    shutdown_timeout: float | None = None
    restart_timeout: float | None = None
    exit_barrier_timeout: float = inf
    forward_signals: str = ""
    on_agent_death: OnAgentDeath = "kill"
    progress_timeout: float | Literal["auto"] | None = None
    stalled_restarts: int = 3
    node_check: Sequence[str] = ()
    node_check_timeout: float = 30.0
    node_rank: int | None = None
    master_addr: str | None = None
    master_port: int | None = None
    metrics_cfg: dict[str, str] = field(default_factory=dict)
    numa_options: Any = None
    diagnosis: bool = True
    warm_restart: bool | Sequence[str] = False
    checkpoint_dir: str | None = None
    auto_prepare: bool = False
    builtin_checks: bool = True


class elastic_launch:
    """Launch ``entrypoint`` on this node's workers.

    Call the instance with the entrypoint's arguments. It returns ``{global rank: return value}`` for the
    workers of this node. ``config`` may also be torch's own ``LaunchConfig``.

    Raises:
        ChildFailedError: Workers failed and the restart limit was reached.
        SignalException: The agent received a stop signal.
        UsageError: The workers cannot be started.
    """

    def __init__(self, config: LaunchConfig, entrypoint: Entrypoint) -> None:
        self._config = config
        self._entrypoint = entrypoint

    def __call__(self, *arguments: Any) -> dict[int, Any]:
        names = [each.name for each in fields(LaunchConfig) if hasattr(self._config, each.name)]
        config = LaunchConfig(**{name: getattr(self._config, name) for name in names})
        return run_group(config, self._entrypoint, arguments, GroupLink())


def config_variables(config: LaunchConfig) -> dict[str, str]:
    """Return the environment variables through which the workers learn the job's options."""
    variables = {CHECKPOINT_DIR_VARIABLE: absolute(config.checkpoint_dir)} if config.checkpoint_dir else {}
    return variables | ({"PROCGUARD_ELASTIC": "1"} if config.min_nodes != config.max_nodes else {})


def run_group(
    config: LaunchConfig,
    entrypoint: Entrypoint,
    arguments: tuple[Any, ...],
    link: GroupLink,
    standby: Standby | None = None,
) -> dict[int, Any]:
    """Join the rendezvous and run this node's workers of one ``torch.distributed`` world."""
    if config.node_rank is None and "rank" in config.rdzv_configs:
        config = replace(config, node_rank=int(config.rdzv_configs["rank"]))
    job = RendezvousOptions(
        config.run_id,
        (config.min_nodes, config.max_nodes),
        config.nproc_per_node,
        config.max_restarts,
        config.rdzv_endpoint,
        config.rdzv_configs,
        config.node_rank,
        config.master_addr,
        config.master_port,
        config.local_addr,
        config.rdzv_backend,
        absolute(config.checkpoint_dir) if config.checkpoint_dir else "",
        tuple(word for word in arguments if isinstance(word, str)),
    )
    link.variables |= config_variables(config)
    with ExitStack() as stack:
        with report_healthy(link.environment):
            plan, rendezvous = choose_plan(job, link.environment), None
            if plan.mode is Mode.TORCH:
                rendezvous = plugins.rendezvous_backend(job)
            elif plan.mode is not Mode.SINGLE:
                rendezvous = stack.enter_context(join_job(job, plan, link.environment))
        values = _run(config, entrypoint, arguments, rendezvous, plan, link, standby)
        if plan.mode is Mode.TORCH and rendezvous is not None:
            rendezvous.shutdown()
        return values


def _run(
    config: LaunchConfig,
    entrypoint: Entrypoint,
    arguments: tuple[Any, ...],
    rendezvous: Rendezvous | None,
    plan: Plan,
    link: GroupLink,
    standby: Standby | None,
) -> dict[int, Any]:
    is_static = plan.mode in (Mode.SINGLE, Mode.STATIC)
    spec = WorkerSpec(
        role=config.role,
        local_world_size=config.nproc_per_node,
        rdzv_handler=rendezvous,
        entrypoint=entrypoint,
        args=arguments,
        max_restarts=config.max_restarts,
        master_addr=plan.host if plan.mode is Mode.SINGLE else None,
        master_port=plan.port if is_static else None,
        event_log_handler=config.event_log_handler,
        duplicate_stdout_filters=config.duplicate_stdout_filters,
        duplicate_stderr_filters=config.duplicate_stderr_filters,
        virtual_local_rank=config.virtual_local_rank,
        numa_options=config.numa_options,
    )
    agent = LocalElasticAgent(
        spec,
        config.logs_specs,
        exit_barrier_timeout=config.exit_barrier_timeout,
        log_line_prefix_template=config.log_line_prefix_template or link.environment.get(PREFIX_VARIABLE),
        shutdown_timeout=shutdown_timeout(config.shutdown_timeout, link.environment),
        restart_timeout=config.restart_timeout,
        run_id=config.run_id or None,
        on_agent_death=config.on_agent_death,
        signals_to_handle=_split_names(config.signals_to_handle),
        forward_signals=_split_names(config.forward_signals),
        progress_timeout=config.progress_timeout,
        stalled_restarts=config.stalled_restarts,
        node_check=config.node_check,
        node_check_timeout=config.node_check_timeout,
        diagnosis=config.diagnosis,
        warm_restart=config.warm_restart,
        auto_prepare=config.auto_prepare,
        builtin_checks=config.builtin_checks,
        _link=link,
        _standby=standby,
    )
    result = agent.run()
    raise_if_failed(agent, result)
    return result.return_values


def raise_if_failed(agent: LocalElasticAgent, result: RunResult) -> None:
    """If the run failed, raise ``ChildFailedError``, or ``AgentError`` if no worker on this node failed."""
    if not result.is_failed():
        return
    if not (result.failures or agent.diagnosis.summary):
        raise AgentError(agent.outcome_text)
    group = agent.get_worker_group()
    others = {worker.global_rank for worker in group.workers} - set(result.failures) - agent.finished
    name = group.spec.get_entrypoint_name()
    failures = list(result.failures.values())
    text = report(name, failures, sorted(others), agent.restart_count, agent.failure_message, agent.diagnosis)
    if not failures:
        raise AgentError(f"{agent.outcome_text}\n{text}")
    error: Any = ChildFailedError(text, result.failures)
    if "torch.distributed.elastic.multiprocessing.errors" in sys.modules:
        from procguard.agent.torch_compat import errors

        error = errors.ChildFailedError(text, result.failures)
    error.name = name
    raise error


def report_failure(error: ChildFailedError, account: Account, show: Callable[[str], None]) -> int:
    """Show the error unless the console has it already, and return the exit code."""
    failures = list(error.failures.values())
    first = root_cause(failures)
    if not account.errors.has_printed(first.message):
        show(printable_lines(str(error)))
    propagate_error(first.error_file_data, first.exitcode)
    return launcher_exit_code(first, failures)


def _split_names(text: str) -> list[str]:
    return [name.strip() for name in text.split(",") if name.strip()]


def shutdown_timeout(given: float | None, environment: Mapping[str, str]) -> float:
    """Return the seconds between the stop signal and SIGKILL.

    Raises ``UsageError`` if ``given`` is None and ``TORCH_ELASTIC_SHUTDOWN_TIMEOUT`` is set to a non-number.
    """
    if given is not None:
        return given
    text = environment.get(TIMEOUT_VARIABLE) or SHUTDOWN_TIMEOUT_S
    try:
        return float(text)
    except ValueError:
        raise UsageError(f"{TIMEOUT_VARIABLE}: {text!r} is not a valid number of seconds") from None
