"""The ``procguard-worker`` command, which runs one worker on behalf of a remote supervisor, the guard.

A usage error prints one message to stderr and exits with code 2.
"""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import click

from procguard.config.worker import WorkerConfig, parse_worker
from procguard.errors import Conflict, ProcGuardError, UsageError
from procguard.exit_codes import USAGE
from procguard.guard.config.worker_requirements import unmet_requirements
from procguard.guard.remote_agent.guard_link import TOKEN_VARIABLE, parse_url
from procguard.guard.remote_agent.launcher import Launcher
from procguard.guard.remote_agent.obituary import ExitReporter
from procguard.system import ctrl_c
from procguard.system.logs import log_file, log_output

LOGS = "logs"
DIRECTORY_SUFFIX = ".d"
"""Suffix of the launcher's state directory, which is next to the worker's log."""
DEFAULT_URL = "http://127.0.0.1:5000"
"""Uses 127.0.0.1 because ``localhost`` may resolve to ``::1``, where another program could be listening."""


class _UsageException(click.ClickException):
    exit_code = USAGE


@click.command(context_settings={"help_option_names": ["-h", "--help"]})
@click.version_option(package_name="procguard")
@click.option("--worker-id", envvar="WORKER_ID", required=True, help="Unique name of the worker.")
@click.option(
    "--manager-url", envvar="MANAGER_URL", default=DEFAULT_URL, show_default=True,
    help="URL of the guard's HTTP API.",
)  # fmt: skip
@click.option(
    "--command",
    envvar="COMMAND",
    required=True,
    help='Command to run, such as "python train.py --epochs 100".',
)
@click.option(
    "--working-dir",
    envvar="WORKING_DIR",
    help="Working directory of the command.  [default: current directory]",
)
@click.option(
    "--env",
    metavar="NAME=VALUE",
    multiple=True,
    help="Set an environment variable for the worker. Can be repeated.",
)
@click.option("--max-restarts", type=int, help="Maximum number of restarts within 5 minutes.  [default: 5]")
@click.option(
    "--restart-delay",
    type=float,
    help="Seconds to wait before the second restart. Doubles with each further restart.  [default: 1]",
)
@click.option(
    "--stop-timeout", type=float, help="Seconds to wait after SIGTERM before sending SIGKILL.  [default: 10]"
)
@click.option(
    "--health-check-url", help="URL to poll for worker health. A status outside 200-399 fails the check."
)
@click.option(
    "--autostart/--no-autostart",
    default=True,
    help="Start the worker immediately, or wait for a start command.",
)
@click.option(
    "--zombie-detection/--no-zombie-detection", default=True,
    help="Treat a worker that is idle for 10 seconds as failed.",
)  # fmt: skip
@click.option(
    "--token", envvar=TOKEN_VARIABLE,
    help=(f"API token, required if the guard is on another machine. Prefer {TOKEN_VARIABLE}, because command "
    "lines are visible to other users."),
)  # fmt: skip
def main(**options: Any) -> None:
    """Run a worker on this machine under the control of a remote guard.

    The worker is monitored and restarted locally, and keeps running if the guard is unreachable. Press
    Ctrl-C to stop it.

    Options override the environment variables WORKER_ID, MANAGER_URL, COMMAND, WORKING_DIR, and
    PROCGUARD_TOKEN.

    Worker output goes to logs/WORKER_ID.log and logs/WORKER_ID.err. The launcher logs to
    logs/WORKER_ID.launcher.log.
    """
    os.environ.pop(TOKEN_VARIABLE, None)  # the worker must not inherit the API token
    try:
        with ctrl_c.Interruptible():
            config = worker_config(options)
            url = parse_url(options["manager_url"])
            directory = Path(LOGS, f"{config.worker_id}{DIRECTORY_SUFFIX}").absolute()
            with ExitStack() as stack:
                launcher = Launcher(
                    config, url, options["token"], directory,
                    autostart=options["autostart"], zombie_detection=options["zombie_detection"],
                    exit_reporter=ExitReporter({**os.environ, **config.env}),
                )  # fmt: skip
                stack.enter_context(log_output("text", "INFO"))
                path = f"{LOGS}/{config.worker_id}.launcher.log"
                stack.enter_context(log_output("text", "INFO", stack.enter_context(log_file(path)), path))
                code = launcher.run()
    except ProcGuardError as error:
        exception = _UsageException if isinstance(error, (UsageError, Conflict)) else click.ClickException
        raise exception(str(error)) from None
    raise SystemExit(code)


def worker_config(options: dict[str, Any]) -> WorkerConfig:
    settings: dict[str, Any] = {
        "command": options["command"],
        "env": dict(_parse_env_option(text) for text in options["env"]),
        "log_file": str(Path(LOGS, f"{options['worker_id']}.log").absolute()),
    }
    if options["working_dir"]:
        settings["working_dir"] = str(Path(options["working_dir"]).absolute())
    for key in ("max_restarts", "restart_delay", "stop_timeout", "health_check_url"):
        if options[key] is not None:
            settings[key] = options[key]
    config = parse_worker(options["worker_id"], settings)
    for missing in unmet_requirements(config):
        raise UsageError(f"{config.worker_id}: {missing.key} = {str(missing.value)!r} {missing.explanation}")
    return config


def _parse_env_option(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals or not name:
        raise UsageError(f"--env: {text!r} is invalid; use NAME=VALUE")
    return name, value
