"""The hook: code that ``procguard-run`` loads into each Python worker before the training script starts.

``startup/sitecustomize.py`` imports this package under a private name, because the worker's interpreter may
not have ProcGuard installed. These modules therefore use only the standard library and relative imports.

- ``monitor`` reports progress, and ``inspector`` reports stacks and exceptions.
- ``gpus`` finds out whether NCCL blocks a worker.
- ``tracebacks`` keeps Ctrl-C and deliberate errors from printing a traceback.
- ``default_store`` and ``store_program`` host the default ``TCPStore`` outside rank 0.
- ``joining`` applies ``--auto-prepare``, and notices a script that trains without ProcGuard.
- ``sources`` records the user's code, so that a restart can name what was edited.
- ``debugger`` reports a prompt, which is not a hang.
- ``teardown`` shortens the exit after an exception.
- ``build_lock`` recovers the build of a C++ extension that a restart has interrupted.
- ``import_log``, ``preload`` and ``standby`` speed up restarts. They fork new workers from a standby process
  that has already imported the script's packages. ``patches`` and ``trial`` find what that would change.

The remaining modules are helpers of these.
"""

from __future__ import annotations

import atexit
import json
import os
import sys
from contextlib import suppress
from functools import partial
from typing import TYPE_CHECKING, Any

VARIABLE = "PROCGUARD_HOOK"
"""The environment variable that holds the hook's settings as JSON. See ``procguard.agent.workers.hook``."""

# Makes the modules of these packages importable, such as ``.stacks`` and ``.parts``.
__path__.extend(
    os.path.join(os.path.dirname(os.path.dirname(__file__)), name) for name in ("system", "containment")
)

if TYPE_CHECKING:
    from procguard.containment import parts
    from procguard.system.after_import import after_import
else:
    from . import parts
    from .after_import import after_import


def install() -> None:
    """Start the hook. In the standby process, this blocks, and returns only in the workers that it forks."""
    if VARIABLE not in os.environ:
        return
    if "standby" in json.loads(os.environ[VARIABLE]):
        from . import standby

        standby.serve()
    settings = take_settings()
    # In a warm restart, the agent also forks the process that serves the ``TCPStore`` from the standby.
    if settings.get("is_store"):
        from . import store_program

        try:
            store_program.main()
        finally:  # this fork of the standby must not continue into the script
            os._exit(1)
    if settings.get("reports_updates"):  # a job without replicas, which resumes from its snapshots
        from . import teardown

        atexit.register(teardown.skip_collection_after_exception)
    # The prefix of this worker's files is the launcher's private directory, followed by the local rank.
    is_local_rank_0 = settings["prefix"].endswith("/0")
    if is_local_rank_0:
        from . import joining, sources

        parts.WARNINGS.call(joining.warn_of_ignored_accelerate_config)
        parts.WARNINGS.call(sources.record_sources, os.path.dirname(settings["prefix"]))
    is_replicated = os.environ.get("NUM_REPLICA_GROUPS", "") not in ("", "1")
    if settings.get("auto_prepare") or settings.get("reports_updates") or is_replicated:
        from . import joining

        if settings.get("auto_prepare"):
            joining.auto_prepare()
        if is_replicated and os.environ.get("RANK") == "0":
            parts.WARNINGS.call(joining.warn_at_first_independent_step)
        elif settings.get("reports_updates") and is_local_rank_0:
            parts.WARNINGS.call(joining.report_first_step, settings["prefix"])
    if os.isatty(0):
        from . import debugger

        after_import("pdb", partial(parts.HANG_DETECTION.call, debugger.watch_prompts, settings["prefix"]))
    with parts.DIAGNOSIS:
        _start_monitoring(settings)
    if settings["store"] and os.environ.get("WORLD_SIZE", "1") != "1":
        with suppress(KeyError, ValueError):  # a wrapper script may have unset MASTER_PORT
            from . import default_store

            default_store.DefaultStore(settings).install()


def _start_monitoring(settings: dict[str, Any]) -> None:
    try:
        from . import build_lock, monitor, tracebacks

        build_lock.install()
        tracebacks.install(settings["prefix"], settings.get("python"))
        monitor.Monitor(settings).start()
    except (OSError, RuntimeError, ImportError) as error:  # the worker may lack files, threads or ctypes
        print(f"procguard-run: hang diagnosis is unavailable in this worker: {error!r}", file=sys.stderr)


def take_settings() -> dict[str, Any]:
    """Return the settings and remove the hook from the environment, so that subprocesses do not load it."""
    settings: dict[str, Any] = json.loads(os.environ.pop(VARIABLE))
    paths = [path for path in os.environ.pop("PYTHONPATH", "").split(os.pathsep) if path != settings["path"]]
    if paths:
        os.environ["PYTHONPATH"] = os.pathsep.join(paths)
    return settings
