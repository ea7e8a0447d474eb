"""Imports modules in the standby process, and finds those that are unsafe to share between forked workers.

The *standby* is a process that imports modules in advance, so that workers forked from it start quickly. The
agent sends it a *plan*, which names the modules to import. A plan contains only packages listed as safe. As a
second check, a module is marked as unsafe if its import does any of the following:

- Reads an environment variable that differs between workers.
- Initializes CUDA.
- Leaves behind a thread, an open file or a temporary file.
- Changes other process state (see ``side_effects``).
- Imports the user's code, a package that is not listed as safe, or an unsafe module.

An import cannot be undone. If a standby finds unsafe modules, the agent therefore starts a new standby that
skips those modules.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.util
import os
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import takewhile
from typing import Any

from .import_log import SEARCH_PATH, SEEDED, differences, file_of, is_user_code
from .locations import unlisted_package
from .side_effects import SideEffects, importable

FORK_SAFE_THREADS = ("jemalloc_bg_thd",)
CUDA_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""Makes ``torch.cuda.is_available()`` answer without initializing the driver."""
CODE_GENERATOR = "torch.distributed.nn.jit.instantiator"
"""A module that, in older versions of torch, creates a temporary directory that workers can safely share."""
STANDARD_LIBRARY = getattr(sys, "stdlib_module_names", ())


class Preloader:
    """Holds what the standby has imported so far."""

    def __init__(self) -> None:
        self.environment = dict(os.environ)
        self.changes: dict[str, str | None] = {}
        """Variables that the imports themselves set, which workers must inherit."""
        self.readers: dict[str, list[str]] = {}
        """The modules that read each variable during their import."""
        self.versions: dict[str, tuple[int, int] | None] = {}
        """For each imported file, a value that changes when the file is edited or replaced."""
        self.generators: list[Any] = []
        """``random.Random`` objects that imports seeded from the operating system."""
        self.directories: list[str] = []
        """Temporary directories that must exist when a worker starts. An earlier worker may delete them."""
        self._temporary: dict[str, str] = {}
        """Maps each temporary path that is not in ``directories`` to the module that created it."""
        self._packages: list[str] = []
        self._searched_paths: set[str] = set()
        self._searched_names: set[str] = set()
        self._found: set[str] = set()
        self._changed = ""
        """The path of a module that appeared or disappeared between two plans, if any."""
        self._unchecked: list[str] = []
        """The modules that were loaded since the last check for side effects."""
        self._stack: list[str] = []
        self._importers: dict[str, set[str]] = {}
        self._unsafe: dict[str, str] = {}
        self._own: set[str] = set()
        """The modules that the workers reported as the user's code."""
        self._creators = dict.fromkeys(_resources(), "")
        """Maps each thread and open descriptor to the module whose import created it, if any."""
        self._copier: tuple[int, int] | None = None
        """The frame and instruction that last listed the environment, as ``dict(os.environ)`` does."""
        self._is_active = self._may_draw = False  # _may_draw: imports may use random's global generator

    def load(self, plan: dict[str, Any]) -> dict[str, str]:
        """Import the planned modules. Returns the unsafe ones, each with a reason."""
        # Remember any module that has appeared or disappeared since the previous plan was loaded.
        self._changed = self.changed_module()
        self._own, self._packages = set(plan["own"]), plan["packages"]
        with self._observing():
            for name, _, index in plan["modules"]:
                if name not in sys.modules:
                    self._import(name, plan["changes"][index])
        for name, file, _ in plan["modules"]:
            if file_of(name) != file:
                self._unsafe.setdefault(name, f"{name} resolves to a different file in the standby")
        for key in plan["volatile"]:
            for name in self.readers.get(key, ()):
                self._unsafe.setdefault(name, f"{name} reads {key} at import")
        self._check_resources()
        for path, name in self._temporary.items():
            if os.path.lexists(path):
                self._unsafe.setdefault(name, f"{name} creates a temporary file or directory at import")
        self._found = self._importable()
        for file in set(map(file_of, list(sys.modules))) - {""} - self.versions.keys():
            self.versions[file] = version_of(file)
        return self._with_importers()

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Record searches for top-level modules, including those for optional packages."""
        if path is None:
            self._searched_names.add(name)

    def changed_module(self) -> str:
        """Return the path of a module that has appeared or disappeared since the imports searched for it.

        Returns an empty string if there is none.
        """
        return self._changed or min(self._found ^ self._importable(), default="")

    def _importable(self) -> set[str]:
        return importable(self._searched_paths, self._searched_names)

    def _import(self, name: str, changes: dict[str, str | None]) -> None:
        """Import a module with the environment and ``sys.path`` that were in effect in the worker."""
        changes, own_path = dict(changes), sys.path[:]
        given, self._may_draw = changes.pop(SEARCH_PATH, None), not changes.pop(SEEDED, None)
        path = list(dict.fromkeys([*(given.split("\0") if given else ()), *own_path]))
        sys.path[:] = path
        self._searched_paths.update(path)
        set_environment({**self.environment, **self.changes, **changes, CUDA_CHECK: "1"})
        before = dict(os.environ)
        try:
            importlib.import_module(name)
        except BaseException as error:  # noqa: BLE001 - an import can raise anything, including SystemExit
            self._unsafe.setdefault(name, f"{name} cannot be imported in the standby ({error!r})")
        self.changes.update(differences(before, dict(os.environ)))
        prepended = list(takewhile(lambda each: each not in path, sys.path))
        sys.path[:] = [
            *prepended,
            *own_path,
            *(each for each in sys.path[len(prepended) :] if each not in path),
        ]

    def _with_importers(self) -> dict[str, str]:
        unsafe, pending = dict(self._unsafe), list(self._unsafe)
        for name in pending:
            for importer in self._importers.get(name, set()) - unsafe.keys():
                unsafe[importer] = unsafe[name]
                pending.append(importer)
        return unsafe

    def _reject_current(self, problem: str) -> None:
        if self._stack:
            self._unsafe.setdefault(self._stack[-1], f"{self._stack[-1]} {problem}")

    def _note_import(self, name: str) -> None:
        if self._stack:
            self._importers.setdefault(name, set()).add(self._stack[-1])

    def _note_side_effects(self) -> None:
        """If the process state has changed since the last check, mark the suspected modules as unsafe.

        The suspects are the module being imported, and the modules of the same package that were loaded since
        the last check.
        """
        loaded, self._unchecked = self._unchecked, []
        if (effect := self._side_effects.take(may_draw=self._may_draw)) and self._stack:
            package = self._stack[-1].partition(".")[0]
            for name in (*loaded, self._stack[-1]):
                if name.partition(".")[0] == package:
                    self._unsafe.setdefault(name, f"{package} {effect} at import")

    def _note_resources(self) -> None:
        current = self._stack[-1] if self._stack else ""
        self._creators = {each: self._creators.get(each, current) for each in _resources()}

    def _check_resources(self) -> None:
        if (pid := os.fork()) == 0:  # thread pools that support fork shut down here
            os._exit(0)
        os.waitpid(pid, 0)
        for path, name in self._creators.items():
            with suppress(OSError):
                if name and "/task/" in path:
                    with open(f"{path}/comm", encoding="utf-8") as file:
                        if file.read().strip() not in FORK_SAFE_THREADS:
                            self._unsafe.setdefault(name, f"{name} starts a thread at import")
                elif name and not _is_shareable(target := os.readlink(path)):
                    self._unsafe.setdefault(name, f"{name} opens {target} at import")

    @contextmanager
    def _observing(self) -> Iterator[None]:
        import random
        import tempfile

        self._side_effects = SideEffects()
        with ExitStack() as self._patches:
            sys.meta_path.insert(0, self)
            self._patches.callback(sys.meta_path.remove, self)
            self._patch(tempfile, "mkdtemp", self._make_temporary)
            self._patch(tempfile, "_mkstemp_inner", self._make_temporary)
            self._patch(sys.modules["importlib._bootstrap"], "_find_and_load", self._find_and_load)
            self._patch(builtins, "__import__", self._import_statement)
            self._patch(type(os.environ), "__getitem__", self._read_variable)
            self._patch(type(os.environ), "keys", self._list_variables)
            self._patch(random.Random, "seed", self._seed)
            self._patch(random, "seed", self._seed_globally)
            self._patch(random, "setstate", self._seed_globally)
            self._block_cuda()
            self._is_active = True
            try:
                yield
            finally:
                self._is_active = False

    def _patch(self, owner: Any, name: str, observer: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        # A module may keep a reference to this wrapper, so it must still work after observation has ended.
        def patched(*args: Any, **kwargs: Any) -> Any:
            return observer(original, *args, **kwargs) if self._is_active else original(*args, **kwargs)

        def restore() -> None:
            if getattr(owner, name) is patched:
                setattr(owner, name, original)

        setattr(owner, name, patched)
        self._patches.callback(restore)

    def _find_and_load(self, original: Any, name: str, *args: Any) -> Any:
        self._note_import(name)
        if name in sys.modules:
            return original(name, *args)
        self._importers.setdefault(name.rpartition(".")[0], set()).add(name)
        self._note_resources()
        # Checking for side effects is slow, so check only when an import enters or leaves a package.
        package, importer = name.partition(".")[0], self._stack[-1] if self._stack else ""
        is_entry = not importer or package not in (importer.partition(".")[0], *STANDARD_LIBRARY)
        if is_entry:
            self._note_side_effects()
        self._stack.append(name)
        try:
            return original(name, *args)
        finally:
            if name in self._own or is_user_code(name):
                self._reject_current("is your own code, but an installed package imports it")
            elif importer and (unlisted := unlisted_package(file_of(name), self._packages)):
                reason = f"{importer} imports {unlisted}, which is not known to be safe (see --preload)"
                self._unsafe.setdefault(name, reason)
            self._unchecked.append(name)
            if is_entry:
                self._note_side_effects()
            if name == "torch.cuda":
                self._block_cuda()
            self._note_resources()
            self._stack.pop()

    def _import_statement(
        self,
        original: Any,
        name: str,
        globals: Any = None,
        locals: Any = None,
        fromlist: Any = (),
        level: int = 0,
    ) -> Any:
        """Record dependencies on modules that are already loaded, which bypass ``_find_and_load``."""
        module = original(name, globals, locals, fromlist, level)
        with suppress(ImportError, AttributeError):
            full = (
                importlib.util.resolve_name("." * level + name, globals.get("__package__")) if level else name
            )
            for each in (full, *(f"{full}.{attribute}" for attribute in fromlist or ())):
                if each in sys.modules:
                    self._note_import(each)
        return module

    def _list_variables(self, original: Any, environ: Any) -> Any:
        caller = sys._getframe(2)
        self._copier = id(caller), caller.f_lasti
        return original(environ)

    def _read_variable(self, original: Any, environ: Any, key: Any) -> Any:
        """Record a read of an environment variable, unless it is part of copying the whole environment."""
        caller = sys._getframe(2)
        is_copy = caller.f_code.co_name == "__iter__" or self._copier == (id(caller), caller.f_lasti)
        if self._stack and not is_copy and isinstance(key, (str, bytes)):
            self.readers.setdefault(os.fsdecode(key), []).append(self._stack[-1])
        return original(environ, key)

    def _make_temporary(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        made = original(*args, **kwargs)
        if self._stack and self._stack[-1] == CODE_GENERATOR:
            self.directories.append(made)
        elif self._stack:
            self._temporary[made[1] if isinstance(made, tuple) else made] = self._stack[-1]
        return made

    def _seed_globally(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self._reject_current("seeds the global generator of random at import")
        return original(*args, **kwargs)

    def _seed(self, original: Any, generator: Any, a: Any = None, *args: Any, **kwargs: Any) -> Any:
        self.generators = [each for each in self.generators if each is not generator]
        if a is None:
            self.generators.append(generator)
        return original(generator, a, *args, **kwargs)

    def _block_cuda(self) -> None:
        def refuse(*args: Any, **kwargs: Any) -> None:
            self._reject_current("initializes CUDA at import")
            raise RuntimeError("CUDA cannot be initialized in procguard-run's standby")

        for module, name in (("torch.cuda", "_lazy_init"), ("torch._C", "_cuda_init")):
            if hasattr(sys.modules.get(module), name):
                self._patch(sys.modules[module], name, refuse)


def set_environment(wanted: dict[str, str | None]) -> None:
    """Make ``os.environ`` equal to ``wanted``, in which None marks an unset variable."""
    present = {key: value for key, value in wanted.items() if value is not None}
    for key, value in differences(dict(os.environ), present).items():
        if value is None:
            del os.environ[key]
        else:
            os.environ[key] = value


def version_of(file: str) -> tuple[int, int] | None:
    """Return a value that changes when a file is edited or replaced."""
    try:
        status = os.stat(file)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size


def _is_shareable(target: str) -> bool:
    return target.startswith("/dev/") and not target.startswith(("/dev/shm/", "/dev/nvidia-uvm", "/dev/kfd"))


def _resources() -> list[str]:
    """Return the paths of this process's threads and open descriptors."""
    paths = [
        f"/proc/self/{kind}/{each}" for kind in ("task", "fd") for each in os.listdir(f"/proc/self/{kind}")
    ]
    return [path for path in paths if os.path.lexists(path)]  # the listing itself used a descriptor
