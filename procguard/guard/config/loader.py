"""Loads the YAML configuration of the guard, ProcGuard's process supervisor.

Each section and worker is validated separately, so that all errors are reported together, with line numbers.
Individual values are checked first, then conflicts between them, and finally that the executables and
directories exist. ``load_lighthouse_config``, the loader for the quorum server, is re-exported here.
"""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, TypeVar

from pydantic import BaseModel

from procguard.config.env_file import read_env_file, with_variables
from procguard.config.expansion import expand_path, expand_variables
from procguard.config.lighthouse import LighthouseConfig, load_lighthouse_config
from procguard.config.problems import (
    KeyPath,
    Problem,
    did_you_mean,
    format_problems,
    make_problem,
    path_text,
    validated,
)
from procguard.config.worker import WorkerConfig, worker_warnings
from procguard.config.yaml_file import YamlFile, read_yaml
from procguard.errors import ConfigError
from procguard.guard.config.schema import WORKERS_COUNT_MAX, GuardConfig, StateConfig, broken_rules
from procguard.guard.config.worker_requirements import unmet_requirements, write_access_problem
from procguard.system.files import is_stream

__all__ = ["ConfigLoader", "GuardConfig", "LighthouseConfig", "WorkerConfig", "load_lighthouse_config"]

PROBLEMS_SHOWN_MAX = 100
_PATH_SETTINGS: tuple[KeyPath, ...] = (
    ("state", "state_file"),
    ("logging", "file"),
    ("communication", "adapter_config", "keys"),
    ("web", "certfile"),
    ("web", "keyfile"),
)
_WORKER_PATH_SETTINGS = ("working_dir", "pid_file", "log_file")
_PREREQUISITE_KEYS = {"working_dir", "env", "env_file", "restart_delay", "restart_delay_max"}
"""If one of these keys is invalid, the worker's remaining checks are skipped to avoid spurious errors."""
_EXTENSION_PREFIX = "x-"
"""Top-level keys with this prefix are ignored and can hold YAML anchors, as in Docker Compose files."""

_LINE = re.compile(r", line ([0-9]+)$")

M = TypeVar("M", bound=BaseModel)


class ConfigLoader:
    """Loads and validates a guard configuration file.

    Args:
        path: Path of the YAML file.
        environ: Environment variables used to expand ``${VAR}``.
        look_at_machine: Whether to look for the configured executables and directories on this machine. Pass
            False to validate a file that is meant for another machine.
        replaces: The running configuration, if the file is being reloaded. The new file is then rejected if
            it is empty or no longer has a ``workers`` list.

    Attributes:
        warnings: Settings that are valid but probably unintended, from the last ``load`` or ``check``.
    """

    def __init__(
        self,
        path: str | os.PathLike[str],
        environ: Mapping[str, str] = os.environ,
        *,
        look_at_machine: bool = True,
        replaces: GuardConfig | None = None,
    ) -> None:
        self._replaces = replaces
        self.warnings: list[Problem] = []
        self.path = Path(path)
        self._environ = environ
        self._checks_local_files = look_at_machine
        self._file = YamlFile(self.path, {}, None)
        self._problems: list[Problem] = []

    def load(self) -> GuardConfig:
        """Return the configuration, with absolute paths and expanded environment variables.

        Raises:
            ConfigError: The file is invalid. The message has one line per error.
        """
        config, problems = self.check()
        if config is None:
            more = len(problems) - PROBLEMS_SHOWN_MAX
            text = format_problems(problems[:PROBLEMS_SHOWN_MAX])
            raise ConfigError(f"{text}\n... and {more} more" if more > 0 else text)
        return config

    def check(self) -> tuple[GuardConfig | None, list[Problem]]:
        """Return ``(config, [])`` for a valid file, or ``(None, problems)`` for an invalid one."""
        self._problems = []
        self.warnings = []
        try:
            self._file = self._read()
        except ConfigError as error:
            return None, [Problem("", "", str(error))]
        content = dict(self._file.content)
        self._reject_truncated(content)
        for path in _PATH_SETTINGS:
            self._expand(content, path, self._absolute)
        sections = self._sections(content)
        workers, invalid_ids = self._workers(content.get("workers"))
        broken = broken_rules(
            workers,
            sections.get("monitoring"),
            sections.get("communication"),
            sections.get("recovery"),
            sections.get("state"),
            invalid_worker_ids=invalid_ids,
            streams={
                worker.log_file for _, worker in workers if worker.log_file and is_stream(worker.log_file)
            },
        )
        self._problems += [make_problem(*rule, self._file.locate) for rule in broken]
        if self._checks_local_files:
            self._check_machine(workers, sections)
        if self._problems:
            return None, sorted(self._problems, key=_line_number)
        return GuardConfig(workers=tuple(worker for _, worker in workers), **sections), []

    def state_file(self) -> Path:
        """Return the path of the state file without validating the other settings.

        Raises:
            ConfigError: The file cannot be read, or ``state.state_file`` is invalid.
        """
        content = dict(self._read().content)
        self._problems = []
        self._expand(content, ("state", "state_file"), self._absolute)
        if self._problems:
            raise ConfigError(format_problems(self._problems))
        state = content.get("state")
        named = state.get("state_file") if isinstance(state, dict) else None
        return Path(
            self._absolute(StateConfig().state_file) if not isinstance(named, str) or not named else named
        )

    def state_file_varies(self) -> bool:
        """Return whether the state file path depends on an environment variable.

        Raises:
            ConfigError: The file cannot be read.
        """
        state = self._read().content.get("state")
        named = state.get("state_file") if isinstance(state, dict) else None
        return isinstance(named, str) and "${" in named

    def _read(self) -> YamlFile:
        return read_yaml(self.path, hint="check the path of the guard configuration file")

    def _reject_truncated(self, content: Mapping[str, object]) -> None:
        """Require a ``workers`` list on reload, so that a truncated file cannot stop all workers."""
        if self._replaces is None or content.get("workers") is not None:
            return
        if self._replaces.workers or not content:
            problem = "has no workers list" if content else "is empty"
            text = f"the file {problem}; restore it, or write `workers: []` to stop all workers"
            self._problems.append(Problem(str(self.path), "workers", text))

    def _check_machine(self, workers: list[tuple[int, WorkerConfig]], sections: Mapping[str, Any]) -> None:
        for index, worker in workers:
            for missing in unmet_requirements(worker):
                self._add_problem(("workers", index, missing.key), missing.value, missing.explanation)
        for section, key in (("state", "state_file"), ("logging", "file")):
            file = getattr(sections.get(section), key, None)
            explanation = write_access_problem(Path(file), creates_directories=True) if file else ""
            if explanation:
                self._add_problem((section, key), file, explanation)

    def _sections(self, content: dict[str, Any]) -> dict[str, Any]:
        """Validate each section. A missing one gets its defaults, and an invalid one becomes None."""
        sections: dict[str, Any] = {}
        known = GuardConfig.model_fields
        for key, value in content.items():
            if key.startswith(_EXTENSION_PREFIX):
                continue
            kind = known[key].annotation if key in known else None
            if kind is None:
                explanation = f"is not a key of the guard; {did_you_mean(key, list(known))}"
                self._add_problem((key,), value, explanation)
            elif isinstance(kind, type) and BaseModel in kind.__mro__:
                sections[key] = self._validated(kind, {} if value is None else value, (key,))
        for key, field in known.items():
            if key != "workers" and key not in content:
                sections[key] = field.default
        state = sections.get("state")
        # The default state_file is relative, so resolve it against the configuration file's directory.
        if isinstance(state, StateConfig) and not os.path.isabs(state.state_file):
            sections["state"] = state.model_copy(update={"state_file": self._absolute(state.state_file)})
        return sections

    def _workers(self, entries: object) -> tuple[list[tuple[int, WorkerConfig]], list[str]]:
        """Return the valid workers with their list indexes, and the IDs of the invalid ones."""
        if entries is None:
            return [], []
        if not isinstance(entries, list):
            self._add_problem(("workers",), entries, "must be a list; write each worker as - worker_id: NAME")
            return [], []
        if len(entries) > WORKERS_COUNT_MAX:
            explanation = (
                f"has {len(entries)} workers, but the limit is {WORKERS_COUNT_MAX}; split them across "
                "several guards"
            )
            self._add_problem(("workers",), entries, explanation)
            return [], []
        workers = []
        invalid_ids = []
        for index, entry in enumerate(entries):
            worker = self._worker(self._expand_worker(entry, index), ("workers", index))
            if worker is not None:
                workers.append((index, worker))
                self.warnings += [
                    make_problem(("workers", index, key), entry[key], explanation, self._file.locate)
                    for key, explanation in worker_warnings(entry)
                ]
            elif isinstance(entry, dict) and isinstance(entry.get("worker_id"), str):
                invalid_ids.append(entry["worker_id"])
        return workers, invalid_ids

    def _worker(self, entry: object, key_path: KeyPath) -> WorkerConfig | None:
        """Validate a worker. If some keys are invalid, retry without them so that later checks still run."""
        worker, problems = validated(WorkerConfig, entry, self._file.locate, key_path)
        self._problems += problems
        if worker is None and isinstance(entry, dict):
            path_prefix = f"{path_text(key_path)}."
            wrong = {re.split(r"[.\[]", problem.key.removeprefix(path_prefix))[0] for problem in problems}
            if not wrong & _PREREQUISITE_KEYS:
                rest = {key: value for key, value in entry.items() if key not in wrong}
                worker, _ = validated(WorkerConfig, rest, self._file.locate, key_path)
        return worker

    def _expand_worker(self, entry: object, index: int) -> object:
        """Expand the paths and ``${VAR}`` references in a worker's settings."""
        if not isinstance(entry, dict):
            return entry
        entry = dict(entry)
        for key in _WORKER_PATH_SETTINGS:
            self._expand(entry, (key,), self._absolute, ("workers", index))
        if isinstance(entry.get("env"), dict):
            entry["env"] = self._numbers_as_text(entry["env"], ("workers", index, "env"))
            for name in entry["env"]:
                self._expand(entry, ("env", name), self._expand_variables, ("workers", index))
        return self._with_env_files(entry, ("workers", index, "env_file")) if "env_file" in entry else entry

    def _with_env_files(self, entry: dict[str, Any], key_path: KeyPath) -> dict[str, Any]:
        """Return the entry with its ``env_file`` paths expanded and their variables merged into ``env``."""
        named = entry["env_file"]
        listed = isinstance(named, list)
        files: list[Any] = []
        variables: dict[str, str] = {}
        for number, file in enumerate(named if listed else [named]):
            path, more = self._env_file(file, (*key_path, number) if listed else key_path)
            files.append(path)
            variables.update(more)
        return with_variables({**entry, "env_file": files if listed else files[0]}, variables)

    def _env_file(self, file: object, key_path: KeyPath) -> tuple[object, dict[str, str]]:
        """Return an environment file's absolute path and its variables."""
        if not isinstance(file, str) or not file:
            return file, {}  # the invalid value is reported later, by pydantic
        try:
            path = self._absolute(file)
        except ValueError as error:
            self._add_problem(key_path, file, str(error))
            return file, {}
        variables, errors = read_env_file(Path(path)) if self._checks_local_files else ({}, [])
        for explanation in errors:
            self._add_problem(key_path, path, explanation)
        return path, variables

    def _numbers_as_text(self, env: dict[str, Any], path: KeyPath) -> dict[str, Any]:
        """Convert numeric ``env`` values to strings, spelled as in the file (``0.10`` stays ``"0.10"``).

        Booleans are not converted, because YAML accepts many spellings for them.
        """
        return {
            name: self._file.source_text((*path, name)) if type(value) in (int, float) else value
            for name, value in env.items()
        }

    def _absolute(self, text: str) -> str:
        return expand_path(text, self.path.absolute().parent, self._environ)

    def _expand_variables(self, text: str) -> str:
        return expand_variables(text, self._environ)

    def _expand(
        self, content: dict[str, Any], path: KeyPath, expand: Callable[[str], str], path_prefix: KeyPath = ()
    ) -> None:
        """Apply ``expand`` to the string at ``path`` in ``content``, if there is one.

        Nested dicts are copied before they are modified, because YAML aliases may share them. ``path_prefix``
        is prepended to ``path`` in error messages.
        """
        for part in path[:-1]:
            inner = content.get(str(part))
            if not isinstance(inner, dict):
                return
            inner = dict(inner)
            content[str(part)] = inner
            content = inner
        key = str(path[-1])
        text = content.get(key)
        if isinstance(text, str) and text:
            try:
                content[key] = expand(text)
            except ValueError as error:
                self._add_problem((*path_prefix, *path), text, str(error))
                del content[key]  # avoid a second error for this key

    def _validated(self, model: type[M], content: object, path: KeyPath) -> M | None:
        found, problems = validated(model, content, self._file.locate, path)
        self._problems += problems
        return found

    def _add_problem(self, path: KeyPath, value: object, explanation: str) -> None:
        self._problems.append(make_problem(path, value, explanation, self._file.locate))


def _line_number(problem: Problem) -> int:
    found = _LINE.search(problem.place)
    return int(found[1]) if found else 0
