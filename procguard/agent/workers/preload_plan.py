"""Combines the imports that the workers reported into a list of modules to preload. Does no I/O.

To speed up restarts, a *standby* process imports these modules in advance and later forks the new workers. An
import can create state that does not survive a fork, so packages must be on an allowlist.

A report comes from ``hook.import_log``. Each of its ``modules`` is a name, a file, and an index into
``changes``, which lists the environments in which the imports ran. ``own`` names the user's modules, which
are never preloaded. A *volatile* environment variable differs between workers or restarts, so no preloaded
module may read it.

A *patch* is something that the script did between its imports::

    import torch
    torch.load = my_load
    import transformers  # may keep a reference to torch.load

The standby never runs the script, so it must leave out ``transformers``. A report lists such replaced code in
``patches``, and changes to the process, such as a new ``sys.stdout``, in ``barriers``. ``standby`` calls
``add``, sends ``request()``, and enters the modules that the standby rejects in ``unsafe``.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Mapping, Sequence
from itertools import pairwise
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import asdict

from procguard.agent.workers.environment import ERROR_FILE
from procguard.agent.workers.safe_packages import ORDER_SENSITIVE_PACKAGES, SAFE_PACKAGES
from procguard.hook.locations import is_installed, unlisted_package
from procguard.wire.guard_messages import PROCESS_TAGS_VARIABLE

PER_RESTART_ENV_VARS = ("MASTER_PORT", "TORCHELASTIC_RESTART_COUNT", ERROR_FILE, PROCESS_TAGS_VARIABLE)
PER_NODE_ENV_VARS = (
    *("RANK", "GROUP_RANK", "ROLE_RANK", "MASTER_ADDR"),
    *("REPLICA_GROUP_ID", "PROCGUARD_LIGHTHOUSE"),
)
"""The environment variables that a spare cannot know until it replaces a node."""

EnvChanges = dict[str, str | None]
"""Environment variables that a worker had set or unset (None) by the time it imported a module."""


class NodeImports(Struct, frozen=True):
    """A worker's import report, as one node publishes it for the spares."""

    modules: list[tuple[str, str, int]]
    changes: list[EnvChanges]
    own: list[str]
    volatile: list[str]
    environment: dict[str, str]
    """The variables that the agent set for the worker."""
    key: str = ""
    """Identifies the job and its command."""
    final: EnvChanges = {}
    """The environment variables that the script had changed by the time it trained.

    A forked worker checks its environment against these, to notice that it differs from a new process.
    """

    def __post_init__(self) -> None:
        if not all(0 <= index < len(self.changes) for _, _, index in self.modules):
            raise ValueError("a module refers to environment changes that do not exist")


class Patch(NamedTuple):
    """A change that the standby cannot repeat, and that may affect the imports after it."""

    text: str
    module: str = ""
    """The patched module, such as ``torch``, if there is one."""


class Plan:
    """The modules to preload, in import order.

    Args:
        command: The workers' command line. A package run with ``-m`` is user code, which is never preloaded.
        packages: Glob patterns for packages to preload besides the standard library and ``SAFE_PACKAGES``.
    """

    def __init__(self, command: Sequence[str], packages: Sequence[str] = ()) -> None:
        self.unsafe: dict[str, str] = {}
        """The modules that are not fork-safe. Each value explains why."""
        self.unlisted: dict[str, None] = {}
        """An ordered set of the packages that the workers import but that are not allowlisted."""
        self.patches: dict[Patch, set[str]] = {}
        """The modules that may have been imported after each patch."""
        self._final: EnvChanges | None = None
        self._packages = [*SAFE_PACKAGES, *packages]
        self._modules: dict[str, tuple[str, EnvChanges]] = {}
        self._user_modules: set[str] = set()
        self._volatile = set(PER_RESTART_ENV_VARS)
        """The environment variables that differ between workers or between restarts."""
        for option, value in pairwise(command[1:]):
            if option == "-m" and not value.startswith("procguard."):
                self._user_modules.add(value.partition(".")[0])
            if option == "-m" or not option.startswith("-"):
                break

    def add(self, reports: Sequence[Mapping[str, Any]], environments: Sequence[Mapping[str, str]]) -> bool:
        """Merge the workers' import reports and environments into the plan. Return whether it changed."""
        before = len(self._modules), len(self._user_modules), len(self._volatile)
        # A patch excludes only modules that are new in this call. The others were judged when they were
        # added.
        known = set(self._modules)
        for report in reports:
            for patch, position in self._patches_in(report):
                if later := {name for name, _, _ in report["modules"][position:]} - known:
                    self.patches.setdefault(patch, set()).update(later)
            if self._final is None:
                self._final = report.get("final", {})
            self._user_modules.update(report["own"])
            for name, file, index in report["modules"]:
                if name in self._modules:
                    continue
                if package := unlisted_package(file, self._packages, name):
                    self.unlisted[package] = None
                else:
                    self._modules[name] = file, report["changes"][index]
        self._volatile |= _keys_that_differ([set(environment.items()) for environment in environments])
        self._volatile |= _keys_that_differ(
            [{item for changes in report["changes"] for item in changes.items()} for report in reports]
        )
        return before != (len(self._modules), len(self._user_modules), len(self._volatile))

    def _patches_in(self, report: Mapping[str, Any]) -> Iterator[tuple[Patch, int]]:
        """Yield each patch with the number of the report's modules that certainly precede it."""
        for text, position in report.get("barriers", ()):
            yield Patch(text), position
        for position, (name, _, _) in enumerate(report["modules"]):
            if name in ORDER_SENSITIVE_PACKAGES:
                yield Patch(f"{name} must be imported first"), position
        # The worker has recognized these by their metadata, wherever they are.
        installed = report.get("installed", ())
        for module, file, source, source_file, position in report.get("patches", ()):
            # ``module`` holds a function or class that ``source`` has defined.
            is_own = self.is_own(source) or not (source in installed or is_installed(source_file))
            standby_lacks_source = is_own or unlisted_package(source_file, self._packages, source)
            if standby_lacks_source and not unlisted_package(file, self._packages, module):
                yield Patch(f"{module} contains code from {source}", module), position

    def is_own(self, module: str) -> bool:
        """Return whether a module belongs to the script or to one of the user's packages."""
        package = module.partition(".")[0]
        return package == "__main__" or package in self._user_modules

    def add_nodes(self, nodes: Sequence[NodeImports]) -> dict[str, str]:
        """Merge other nodes' imports into the plan. Return the variables on which all their workers agree."""
        self._volatile.update(PER_NODE_ENV_VARS, *(node.volatile for node in nodes))
        self.add([asdict(node) for node in nodes], [node.environment for node in nodes])
        return {key: value for key, value in nodes[0].environment.items() if key not in self._volatile}

    def node_imports(self, report: Mapping[str, Any], environment: dict[str, str]) -> NodeImports:
        """Return the imports of one worker, whose report was passed to ``add``. Kept for earlier releases."""
        own = sorted(self._user_modules)
        volatile = sorted(self._volatile)
        return NodeImports(report["modules"], report["changes"], own, volatile, environment)

    def published_imports(self, environment: dict[str, str], read: Collection[str]) -> NodeImports:
        """Return what to publish for the spares.

        The script's environment variables may be secret, so this has only those that imports have ``read``.
        ``environment`` is what the agent has set, and is published whole.
        """
        request = self.request()
        final, *changes = (
            {key: value for key, value in script_changes.items() if key in read}
            for script_changes in (request["final"], *request["changes"])
        )
        return NodeImports(
            request["modules"], changes, request["own"], request["volatile"], environment, final=final
        )

    def is_as_strict_as(self, other: Plan) -> bool:
        """Return whether this plan has all of ``other``'s grounds for rejecting a module.

        A module is rejected if it reads a volatile variable or imports a user's module.
        """
        return self._volatile >= other._volatile and self._user_modules >= other._user_modules

    def request(self) -> dict[str, Any]:
        """Return the message that tells the standby which modules to import, and in which environment."""
        modules: list[Any] = []
        changes: list[EnvChanges] = [{}]
        skipped = self._user_modules | self.unsafe.keys()
        # A patch to an unsafe module is harmless: all modules that import it are unsafe too.
        skipped.update(*(later for patch, later in self.patches.items() if patch.module not in self.unsafe))
        for name, (file, change) in self._modules.items():
            parts = name.split(".")
            # Importing a module also imports its parent packages, so none of them may be skipped.
            if skipped.isdisjoint(".".join(parts[: count + 1]) for count in range(len(parts))):
                if change != changes[-1]:
                    changes.append(change)
                modules.append([name, file, len(changes) - 1])
        return {
            "modules": modules,
            "changes": changes,
            "final": self._final or {},
            "packages": self._packages,
            "own": sorted(self._user_modules),
            "volatile": sorted(self._volatile),
        }


def _keys_that_differ(variables: Sequence[set[tuple[str, Any]]]) -> set[str]:
    if not variables:
        return set()
    return {key for key, _ in set.union(*variables) - set.intersection(*variables)}
