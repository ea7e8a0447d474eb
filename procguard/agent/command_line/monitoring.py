"""Reads the options for the dashboard and the webhook. They are not in the plan, as the URL is a secret.

An option that is not given is *inherited* from the lighthouse's environment variable for the same setting. A
launcher that runs one replica of a separate lighthouse's job inherits nothing, because that lighthouse
monitors the job.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping
from typing import Any

from procguard.agent.command_line.option_table import OPTIONS
from procguard.agent.command_line.options import CommandLine
from procguard.agent.plan import JobPlan
from procguard.client.options import DEFAULT_JOB
from procguard.env import TrainerSettings, find_lighthouse_variables
from procguard.errors import ProcGuardError, UsageError
from procguard.report.live.settings import Monitoring
from procguard.system.network.addresses import LOOPBACK
from procguard.system.text import printable

_log = logging.getLogger(__name__)

KEYS = ("http_port", "http_host", "webhook_url")
NAME_MAX = 255


def monitoring_of(line: CommandLine, plan: JobPlan, environment: Mapping[str, str]) -> Monitoring:
    """Return the launcher's monitoring settings. Raises ``UsageError`` if the options conflict."""
    is_one_replica = _is_one_replica(plan, environment)
    inherited = {} if is_one_replica else _inherited({*KEYS} - line.given, environment)
    options = {**line.options, **inherited}
    if "http_host" in line.given and options["http_port"] is None:
        raise UsageError(f"--http-host {options['http_host']} requires --http-port, such as --http-port 5000")
    name = plan.run_id or plan.checkpoint_dir.rstrip("/").rpartition("/")[2] or DEFAULT_JOB
    return Monitoring(
        printable(name)[:NAME_MAX],
        has_replicas=bool(plan.replicas),
        is_alone=plan.max_nodes == 1,
        expects_steps=bool(plan.replicas or plan.checkpoint_dir),
        is_one_replica=is_one_replica,
        http_host=options["http_host"] or LOOPBACK,
        http_port=options["http_port"] or 0,
        is_port_inherited="http_port" in inherited,
        webhook_url=options["webhook_url"] or "",
        is_webhook_inherited="webhook_url" in inherited,
    )


def _is_one_replica(plan: JobPlan, environment: Mapping[str, str]) -> bool:
    """Return whether the environment makes the workers a replica of a job on a separate lighthouse."""
    try:
        settings = TrainerSettings.read(environment)
    except ProcGuardError:  # the workers report it, if they use these settings
        return False
    # If the launcher has a rendezvous, the lighthouse's address may be meant for that, and proves no replica.
    is_rendezvous = bool(plan.rdzv_endpoint) or plan.rdzv_backend == "procguard"
    return not plan.replicas and bool(settings.group or (settings.lighthouse and not is_rendezvous))


def _inherited(keys: set[str], environment: Mapping[str, str]) -> dict[str, Any]:
    """Parse the lighthouse's environment variables. They may be meant for a lighthouse, so none is fatal."""
    values = {}
    found = find_lighthouse_variables(keys, environment)
    for option in OPTIONS:
        if (variable := found.get(option.dest)) and option.parse:
            try:
                values[option.dest] = option.parse(variable.text)
            except UsageError as error:
                _log.warning("Ignoring %s: %s", variable.name, error)
    return values
