"""Runs one group of workers, for ``procguard-run`` or from Python.

    values = elastic_launch(LaunchConfig(min_nodes=1, max_nodes=1, nproc_per_node=4), train)(learning_rate)

``elastic_launch`` and ``LocalElasticAgent`` mirror their namesakes in ``torch.distributed``.

Both leave the work to ``GroupLoop``, the *agent* that starts, monitors and restarts the workers. A
``JobPlan`` holds the options, and a ``GroupLink`` what the agent shares with its launcher, such as the
console.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import fields
from math import inf
from typing import Any, Literal, Protocol

from procguard.agent.discovery.endpoints import Mode
from procguard.agent.discovery.rendezvous import choose_route, join_job
from procguard.agent.discovery.torch_rendezvous import rendezvous_backend
from procguard.agent.group.loop import GroupLoop
from procguard.agent.link import GroupLink
from procguard.agent.plan import SHUTDOWN_TIMEOUT_S, STOP_SIGNALS, JobPlan, LaunchConfig
from procguard.agent.spec import Entrypoint, OnAgentDeath, RunResult, WorkerSpec
from procguard.agent.workers.error_files import propagate_error
from procguard.agent.workers.logs import DefaultLogsSpecs
from procguard.agent.workers.results import launcher_exit_code, report, root_cause
from procguard.agent.workers.run_record import RunRecord
from procguard.agent.workers.standby import Standby
from procguard.aliases import keep_old_names
from procguard.containment.parts import CONSOLE
from procguard.errors import AgentError, ChildFailedError, UsageError
from procguard.report.console.launch import LaunchConsole
from procguard.snapshots.storage.locations import absolute
from procguard.system.network.health_port import report_healthy
from procguard.system.text import printable_lines

CHECKPOINT_DIR_VARIABLE = "PROCGUARD_CHECKPOINT_DIR"
TIMEOUT_VARIABLE = "TORCH_ELASTIC_SHUTDOWN_TIMEOUT"
PREFIX_VARIABLE = "TORCHELASTIC_LOG_LINE_PREFIX_TEMPLATE"


class HealthCheckServer(Protocol):
    def start(self) -> None: ...

    def stop(self) -> None: ...


class LocalElasticAgent(GroupLoop):
    """Start, monitor, and restart the workers of one node.

    Args:
        spec: The workers to run.
        logs_specs: Where worker output is written. torch's ``LogsSpecs`` objects are also accepted.
        start_method: Accepted for compatibility. Functions always run in a new interpreter, as with
            ``spawn``.
        exit_barrier_timeout: Seconds to wait for the other nodes after this node's workers succeed. If it
            expires, the result covers only this node. By default there is no limit.
        log_line_prefix_template: Prefix for teed lines. May contain ``${role_name}``, ``${rank}``,
            ``${local_rank}``, and ``${hostname}``.
        shutdown_timeout: Seconds between the stop signal and SIGKILL when the job exits.
        health_check_server: An object whose ``start()`` and ``stop()`` are called around the run.
        uninterruptible_state_timeout: Seconds a worker may stay in uninterruptible sleep. 0 means no limit.
        restart_timeout: Seconds between SIGTERM and SIGKILL on a restart. Defaults to ``shutdown_timeout``.
        run_id: The job ID, if ``spec`` has no rendezvous handler.
        on_agent_death: Whether to ``kill`` the workers if this process is killed, or ``keep`` them for the
            next agent with the same run ID and log directory. If the entrypoint is a function, the workers
            are always killed.
        signals_to_handle: Signals that stop the agent. They are also sent to the workers.
        forward_signals: Signals that are sent to the workers without stopping the agent.
        progress_timeout: Seconds allowed between reported steps or collectives, or ``"auto"`` to derive
            the timeout from observed step times.
        stalled_restarts: Fail after this many consecutive restarts without progress. 0 means no limit.
        node_check: A command to run before each attempt. If it fails, this node leaves the job.
        node_check_timeout: Seconds to wait for each node check before continuing with a warning.
        diagnosis: Load a hook into Python workers that reports their collectives, stacks and exceptions.
        warm_restart: Restart Python workers from a standby process that has already imported their packages.
            Packages that are known to be safe are preloaded. Pass a list of names to preload more.
        auto_prepare: Make the Transformers and Lightning trainers of Python workers fault tolerant.
        builtin_checks: Check the GPUs and the network before each attempt, and leave the job on a fault.
    """

    def __init__(
        self,
        spec: WorkerSpec,
        logs_specs: DefaultLogsSpecs | None = None,
        start_method: str = "spawn",
        exit_barrier_timeout: float = inf,
        log_line_prefix_template: str | None = None,
        shutdown_timeout: float = 30.0,
        health_check_server: HealthCheckServer | None = None,
        uninterruptible_state_timeout: float | None = None,
        *,
        restart_timeout: float | None = None,
        run_id: str | None = None,
        on_agent_death: OnAgentDeath = "kill",
        signals_to_handle: Sequence[str] = STOP_SIGNALS,
        forward_signals: Sequence[str] = (),
        progress_timeout: float | Literal["auto"] | None = None,
        stalled_restarts: int = 3,
        node_check: Sequence[str] = (),
        node_check_timeout: float = 30.0,
        diagnosis: bool = True,
        warm_restart: bool | Sequence[str] = False,
        auto_prepare: bool = False,
        builtin_checks: bool = True,
    ) -> None:
        plan = JobPlan(
            1,  # min_nodes
            1,  # max_nodes
            spec.local_world_size,
            logs_specs,
            run_id or "",
            max_restarts=spec.max_restarts,
            exit_barrier_timeout=exit_barrier_timeout,
            log_line_prefix_template=log_line_prefix_template,
            shutdown_timeout=shutdown_timeout,
            stuck_timeout_s=uninterruptible_state_timeout,
            restart_timeout=restart_timeout,
            on_agent_death="kill" if callable(spec.entrypoint) else on_agent_death,
            signals_to_handle=",".join(signals_to_handle),
            forward_signals=",".join(forward_signals),
            progress_timeout=progress_timeout,
            stalled_restarts=stalled_restarts,
            node_check=node_check,
            node_check_timeout=node_check_timeout,
            diagnosis=diagnosis,
            warm_restart=warm_restart,
            auto_prepare=auto_prepare,
            builtin_checks=builtin_checks,
        )
        super().__init__(plan, spec, GroupLink())
        self._health_check_server = health_check_server

    def _open(self, stack: ExitStack) -> RunRecord | None:
        record = super()._open(stack)
        if self._health_check_server:
            self._health_check_server.start()
            stack.callback(self._health_check_server.stop)
        return record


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
        return run_group(plan_of(self._config, self._entrypoint, arguments, os.environ), GroupLink())


def plan_of(
    config: LaunchConfig, entrypoint: Entrypoint, arguments: tuple[Any, ...], environment: Mapping[str, str]
) -> JobPlan:
    """Return the plan for a launch, with the defaults that the environment supplies.

    ``config`` may be torch's class, which lacks some fields.
    """
    names = [field.name for field in fields(LaunchConfig) if hasattr(config, field.name)]
    given = LaunchConfig(**{name: getattr(config, name) for name in names})
    if given.node_rank is None and "rank" in given.rdzv_configs:
        given.node_rank = int(given.rdzv_configs["rank"])
    if callable(entrypoint):
        given.on_agent_death = "kill"
    given.checkpoint_dir = absolute(given.checkpoint_dir) if given.checkpoint_dir else ""
    given.log_line_prefix_template = given.log_line_prefix_template or environment.get(PREFIX_VARIABLE)
    if given.shutdown_timeout is None:
        text = environment.get(TIMEOUT_VARIABLE) or SHUTDOWN_TIMEOUT_S
        try:
            given.shutdown_timeout = float(text)
        except ValueError:
            raise UsageError(f"{TIMEOUT_VARIABLE}: {text!r} is not a valid number of seconds") from None
    return JobPlan(**vars(given), entrypoint=entrypoint, arguments=arguments)


def plan_variables(plan: JobPlan) -> dict[str, str]:
    """Return the environment variables through which the workers learn the job's options."""
    variables = {CHECKPOINT_DIR_VARIABLE: plan.checkpoint_dir} if plan.checkpoint_dir else {}
    return variables | ({"PROCGUARD_ELASTIC": "1"} if plan.min_nodes != plan.max_nodes else {})


def run_group(plan: JobPlan, link: GroupLink, standby: Standby | None = None) -> dict[int, Any]:
    """Join the rendezvous and run this node's workers of one ``torch.distributed`` world."""
    link.variables |= plan_variables(plan)
    with ExitStack() as stack:
        # Answer the HTTP health check while this node connects. ``GroupLoop`` serves it afterward.
        with report_healthy(link.environment):
            # ``SINGLE`` is a job on one node, which needs no rendezvous. ``TORCH`` uses a backend from
            # torch's registry. In the other modes, the nodes meet at a lighthouse.
            route = choose_route(plan, link.environment)
            rendezvous = None
            if route.mode is Mode.TORCH:
                rendezvous = rendezvous_backend(plan)
            elif route.mode is not Mode.SINGLE:
                rendezvous = stack.enter_context(join_job(plan, route, link))
        spec = WorkerSpec(
            role=plan.role,
            local_world_size=plan.nproc_per_node,
            rdzv_handler=rendezvous,
            entrypoint=plan.entrypoint,
            args=plan.arguments,
            max_restarts=plan.total_restarts,
            master_addr=route.host if route.mode is Mode.SINGLE else None,
            master_port=route.port if route.mode in (Mode.SINGLE, Mode.STATIC) else None,
            event_log_handler=plan.event_log_handler,
            duplicate_stdout_filters=plan.duplicate_stdout_filters,
            duplicate_stderr_filters=plan.duplicate_stderr_filters,
            virtual_local_rank=plan.virtual_local_rank,
            numa_options=plan.numa_options,
        )
        agent = GroupLoop(plan, spec, link, standby)
        result = agent.run()
        raise_if_failed(agent, result)
        if route.mode is Mode.TORCH and rendezvous is not None:
            rendezvous.shutdown()
        return result.return_values


def raise_if_failed(agent: GroupLoop, result: RunResult) -> None:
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
    # The caller may catch torch's class of this name. A caller that has not imported it cannot.
    if "torch.distributed.elastic.multiprocessing.errors" in sys.modules:
        from procguard.agent import torch_errors

        error = torch_errors.ChildFailedError(text, result.failures)
    error.name = name
    raise error


def report_failure(error: ChildFailedError, console: LaunchConsole, show: Callable[[str], None]) -> int:
    """Show the error unless the console has it already, and return the exit code."""
    failures = list(error.failures.values())
    first = root_cause(failures)
    if not CONSOLE.call(console.errors.has_printed, first.message):
        show(printable_lines(str(error)))
    propagate_error(first.error_file_data, first.exitcode)
    return launcher_exit_code(first, failures)


keep_old_names(__name__)
