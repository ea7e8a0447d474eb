"""Validates the configuration file of a guard (the process supervisor), and the Python packages it needs.

Reload and ``procguard check-config`` both call ``checked``. Startup makes the same checks separately. All
three must accept the same files.
"""

from __future__ import annotations

from collections.abc import Callable
from importlib.util import find_spec
from pathlib import Path

from procguard.config.problems import Problem
from procguard.config.tls import tls_context
from procguard.errors import ConfigError
from procguard.guard.communication.registry import adapter_class
from procguard.guard.config.loader import ConfigLoader
from procguard.guard.config.schema import GuardConfig

WEB_MODULES = ("fastapi", "uvicorn", "prometheus_client")


def absolute_path(path: Path) -> Path:
    """Return an absolute path that stays valid if the cwd is removed. Symlinks are not resolved."""
    if path.is_absolute():
        return path
    base = Path.cwd()
    parts = path.parts
    while parts[:1] == ("..",):
        base = base.parent
        parts = parts[1:]
    return base.joinpath(*parts)


def checked(
    file: Path,
    *,
    for_other_machine: bool = False,
    replaces: GuardConfig | None = None,
    warn: Callable[[Problem], object] = lambda warning: None,
) -> tuple[GuardConfig | None, list[Problem]]:
    """Load ``file``, and return the configuration and its validation errors, if any.

    The file is valid only if there are no errors. A configuration may be returned even if there are errors.

    Args:
        for_other_machine: If True, do not check that programs and paths exist on this machine.
        replaces: The running configuration, if the file is being reloaded.
        warn: Called for each setting that is valid but probably unintended.
    """
    loader = ConfigLoader(file, look_at_machine=not for_other_machine, replaces=replaces)
    config, problems = loader.check()
    for warning in loader.warnings:
        warn(warning)
    if config is not None and not for_other_machine:
        try:
            adapter_class(config.communication)
        except ConfigError as error:
            problems = [Problem(str(file), "communication.adapter_type", str(error))]
        if config.web.enabled and (missing := [name for name in WEB_MODULES if find_spec(name) is None]):
            text = (
                f"web.enabled = true requires {missing[0]}; run pip install '.[web]' in ProcGuard's clone, "
                "or set it to false"
            )
            problems.append(Problem(str(file), "web.enabled", text))
        if config.web.enabled and config.web.certfile:
            try:
                tls_context(config.web.certfile, config.web.keyfile)
            except ConfigError as error:
                problems.append(Problem(str(file), "web.certfile", str(error)))
    return config, problems
