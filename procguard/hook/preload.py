"""Imports modules in the standby process, and detects those that are not fork-safe.

The *standby* imports modules in advance, so that workers forked from it start quickly. The ``procguard-run``
agent sends it a *plan*: the modules to import, all from an allowlist of packages. As a second check, a module
is marked as unsafe if its import does any of the following:

- Reads an environment variable that differs between workers.
- Initializes CUDA.
- Keeps the process ID in a global variable.
- Leaves behind a thread, an open file or a temporary file.
- Changes other process state (see ``side_effects``).
- Imports user code, a package outside the allowlist, or an unsafe module.
- Raises, or finds another file than the worker did.

Imports cannot be undone, so if any module is unsafe, the agent starts a new standby that skips it.

A standby can also become stale, for example after a ``pip install`` during training. Before each fork, it
checks ``versions`` for modified files, and ``changed_module`` for modules that were added or removed. It also
checks that the worker's environment has the same values for the variables in ``readers``. Those checks are in
``standby``.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.util
import io
import os
import sys
import warnings
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import wraps
from itertools import takewhile
from typing import Any

from .distributions import file_of, is_installed_module
from .import_log import (
    SEEDED_KEY,
    STANDARD_LIBRARY,
    SYS_PATH_KEY,
    environment_diff,
    is_user_code,
)
from .locations import unlisted_package
from .side_effects import SideEffects, find_module_files

FORK_SAFE_THREADS = ("jemalloc_bg_thd",)
CUDA_CHECK = "PYTORCH_NVML_BASED_CUDA_CHECK"
"""With this variable set, ``torch.cuda.is_available()`` does not initialize the CUDA driver."""
JIT_INSTANTIATOR = "torch.distributed.nn.jit.instantiator"
"""In older torch versions, importing this module creates a temporary directory, which is safe to share."""
NATIVE_PREFIXES = (
    "OMP_",
    "GOMP_",
    "KMP_",
    "MKL_",
    "OPENBLAS_",
    "ATEN_",
    "TORCH_CPP_",
    "PYTORCH_CUDA_",
    "PYTORCH_ALLOC_",
)
NATIVE_READERS = ("torch", "numpy")
"""The C code of these packages reads environment variables with ``NATIVE_PREFIXES`` when it is loaded."""
CONVERSIONS = "transformers.conversion_mapping"
"""On its first use, this module builds a table from constants, which compiles a thousand patterns."""
VIRTUAL_FILES = ("/proc/", "/sys/", "/dev/")


class _ModuleSearches:
    """Detects that an import would now find another file, or a module that was missing before."""

    def __init__(self) -> None:
        self.paths: set[str] = set()
        self.names: set[str] = set()
        self._files: set[str] = set()
        self._earlier_change = ""

    def before_imports(self) -> None:
        """Keep any change since the last imports, which the scan in ``after_imports`` would hide."""
        self._earlier_change = self.changed_file()

    def after_imports(self) -> None:
        self._files = find_module_files(self.paths, self.names)

    def changed_file(self) -> str:
        return self._earlier_change or min(
            self._files ^ find_module_files(self.paths, self.names), default=""
        )


class Preloader:
    """Imports modules while it observes their effects, through temporary patches of the standard library."""

    def __init__(self) -> None:
        self.environment = dict(os.environ)
        self.changes: dict[str, str | None] = {}
        """Environment variables set by the imported modules. Workers must inherit them."""
        self.readers: dict[str, list[str]] = {}
        """Maps each environment variable to the modules that read it at import time."""
        self.values: dict[str, set[str | None]] = {}
        """The values that those environment variables had."""
        self.versions: dict[str, tuple[int, int] | None] = {}
        """The modification time and size of each file that was imported, or read by an import."""
        self.generators: list[Any] = []
        """``random.Random`` objects created without an explicit seed. Each worker must reseed them."""
        self.directories: list[str] = []
        """Temporary directories that each new worker recreates, because an exiting worker may delete them."""

        # The plan, and the progress through it
        self._packages: list[str] = []
        self._user_modules: set[str] = set()
        self._is_observing = False
        self._importing: list[str] = []
        """The stack of imports in progress. Each observed effect is attributed to the last one."""
        self._importers: dict[str, set[str]] = {}
        self._unsafe: dict[str, str] = {}

        # Evidence that a module is unsafe
        self._temporary: dict[str, str] = {}
        """Maps temporary files and directories, except ``directories``, to the modules that created them."""
        self._pid_readers: set[str] = set()
        self._creators = dict.fromkeys(_resources(), "")
        """Maps each thread and file descriptor to the module whose import created it, if any."""
        self._environ_copy_site: tuple[int, int] | None = None
        """The last call site of ``os.environ.keys()``. Used to recognize a ``dict(os.environ)`` copy."""
        self._unchecked: list[str] = []
        """The modules that were loaded since the last ``_check_side_effects``."""
        self._ignore_python_rng = False

        # Evidence that the standby is stale
        self._opened: set[str] = set()
        self._searches = _ModuleSearches()

    def load(self, plan: dict[str, Any]) -> dict[str, str]:
        """Import the modules in ``plan``. Returns the unsafe ones, each with a reason.

        ``agent.workers.preload_plan`` builds the plan. Each module has an index into ``changes``, the
        environments in which the workers imported. ``own`` names the user's modules, and ``volatile`` the
        environment variables that differ between workers or restarts. The agent sends a longer plan whenever
        the workers have imported more.
        """
        self._searches.before_imports()
        self._user_modules = set(plan["own"])
        self._packages = plan["packages"]
        with self._observing():
            for name, _, index in plan["modules"]:
                if name not in sys.modules:
                    self._import(name, plan["changes"][index])
            self._build_conversions()
        self._check_imported(plan)
        self._searches.after_imports()
        for file in {*map(file_of, list(sys.modules)), *self._opened} - {""} - self.versions.keys():
            self.versions[file] = version_of(file)
        return self._propagate_unsafe()

    def _check_imported(self, plan: dict[str, Any]) -> None:
        """Mark the modules as unsafe whose effects can only be judged after all imports."""
        for name, file, _ in plan["modules"]:
            if file_of(name) != file:
                self._unsafe.setdefault(name, f"{name} resolves to a different file in the standby")
        for key in plan["volatile"]:
            for name in self.readers.get(key, ()):
                self._unsafe.setdefault(name, f"{name} reads {key} at import")
        self._check_resources()
        for name in self._pid_readers & sys.modules.keys():
            if any(type(value) is int and value == os.getpid() for value in vars(sys.modules[name]).values()):
                self._unsafe.setdefault(name, f"{name} stores the process ID at import")
        for path, name in self._temporary.items():
            if os.path.lexists(path):
                self._unsafe.setdefault(name, f"{name} creates a temporary file or directory at import")

    def find_spec(self, name: str, path: object = None, target: object = None) -> None:
        """Record each top-level module name that is looked up, even if the module is not installed."""
        if path is None:
            self._searches.names.add(name)

    def changed_module(self) -> str:
        """Return the path of a module that was added or removed since preloading, or an empty string."""
        return self._searches.changed_file()

    def _import(self, name: str, recorded: dict[str, str | None]) -> None:
        """Import a module under the conditions in which an earlier worker imported it.

        ``recorded`` has the environment variables that the script had changed by then. Two special keys hold
        its ``sys.path``, and whether it had seeded ``random``.
        """
        script_variables = dict(recorded)
        own_path = sys.path[:]
        worker_path = script_variables.pop(SYS_PATH_KEY, None)
        # An import that draws random numbers changes the results only if the script had already set a seed.
        self._ignore_python_rng = not script_variables.pop(SEEDED_KEY, None)
        path = list(dict.fromkeys([*(worker_path.split("\0") if worker_path else ()), *own_path]))
        sys.path[:] = path
        self._searches.paths.update(path)
        set_environment({**self.environment, **self.changes, **script_variables, CUDA_CHECK: "1"})
        before = dict(os.environ)
        try:
            importlib.import_module(name)
        except BaseException as error:  # noqa: BLE001 - an import can raise anything, including SystemExit
            self._unsafe.setdefault(name, f"{name} cannot be imported in the standby ({error!r})")
        self.changes.update(environment_diff(before, dict(os.environ)))
        # Keep what the import has added to the path. The script adds its own entries again when it runs.
        prepended = list(takewhile(lambda entry: entry not in path, sys.path))
        sys.path[:] = [
            *prepended,
            *own_path,
            *(entry for entry in sys.path[len(prepended) :] if entry not in path),
        ]

    def _build_conversions(self) -> None:
        """Spare each worker that work. It is observed like a part of the module's import."""
        self._record_new_resources()
        self._importing.append(CONVERSIONS)
        with suppress(Exception):  # without this module or function, there is nothing to spare
            sys.modules[CONVERSIONS].get_checkpoint_conversion_mapping("")
        self._check_side_effects()
        self._record_new_resources()
        self._importing.pop()

    def _propagate_unsafe(self) -> dict[str, str]:
        unsafe = dict(self._unsafe)
        pending = list(self._unsafe)
        for name in pending:
            for importer in self._importers.get(name, set()) - unsafe.keys():
                unsafe[importer] = unsafe[name]
                pending.append(importer)
        return unsafe

    def _mark_current_unsafe(self, problem: str) -> None:
        if self._importing:
            self._unsafe.setdefault(self._importing[-1], f"{self._importing[-1]} {problem}")

    def _record_importer(self, name: str) -> None:
        if self._importing:
            self._importers.setdefault(name, set()).add(self._importing[-1])

    def _check_side_effects(self) -> None:
        """If process state has changed, mark the module being imported as unsafe.

        Also marks the modules of the same package that were loaded since the last check.
        """
        loaded = self._unchecked
        self._unchecked = []
        if (effect := self._side_effects.poll(ignore_python_rng=self._ignore_python_rng)) and self._importing:
            package = self._importing[-1].partition(".")[0]
            for name in (*loaded, self._importing[-1]):
                if name.partition(".")[0] == package:
                    self._unsafe.setdefault(name, f"{package} {effect} at import")

    def _record_new_resources(self) -> None:
        current = self._importing[-1] if self._importing else ""
        self._creators = {resource: self._creators.get(resource, current) for resource in _resources()}

    def _check_resources(self) -> None:
        # Fork-safe thread pools register an at-fork handler that stops their threads. Trigger these handlers
        # with a dummy fork before looking for leftover threads.
        if (pid := fork_without_warning()) == 0:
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
            self._patch(builtins, "open", self._open)
            self._patch(io, "open", self._open)
            self._patch(os, "getpid", self._getpid)
            self._patch(random.Random, "seed", self._seed)
            self._patch(random, "seed", self._seed_globally)
            self._patch(random, "setstate", self._seed_globally)
            self._block_cuda()
            self._is_observing = True
            try:
                yield
            finally:
                self._is_observing = False

    def _patch(self, owner: Any, name: str, observer: Callable[..., Any]) -> None:
        original = getattr(owner, name)

        # A module may keep a reference to this wrapper, so it must still work after the patch is removed.
        def patched(*args: Any, **kwargs: Any) -> Any:
            return observer(original, *args, **kwargs) if self._is_observing else original(*args, **kwargs)

        # A built-in function does not become a method if a class stores it.
        is_builtin = isinstance(original, type(len))
        replacement = staticmethod(wraps(original)(patched)) if is_builtin else patched

        def restore() -> None:
            if getattr(owner, name) is replacement:
                setattr(owner, name, original)

        setattr(owner, name, replacement)
        self._patches.callback(restore)

    def _find_and_load(self, original: Any, name: str, *args: Any) -> Any:
        self._record_importer(name)
        if name in sys.modules:
            return original(name, *args)
        # A submodule depends on its package, so it is unsafe if the package is.
        self._importers.setdefault(name.rpartition(".")[0], set()).add(name)
        self._record_new_resources()
        # Checking for side effects is slow, so check only when an import enters or leaves a package.
        package = name.partition(".")[0]
        importer = self._importing[-1] if self._importing else ""
        is_entry = not importer or package not in (importer.partition(".")[0], *STANDARD_LIBRARY)
        if is_entry:
            self._check_side_effects()
        self._importing.append(name)
        for key in os.environ if name in NATIVE_READERS else ():
            if key.startswith(NATIVE_PREFIXES):
                os.environ.get(key)  # records the read
        try:
            return original(name, *args)
        finally:
            if name in self._user_modules or is_user_code(name):
                self._mark_current_unsafe("is your own code, but an installed package imports it")
            elif importer and (unlisted := self._unlisted_package(name)):
                reason = f"{importer} imports {unlisted}, which is not known to be safe (see --preload)"
                self._unsafe.setdefault(name, reason)
            self._unchecked.append(name)
            if is_entry:
                self._check_side_effects()
            if name == "torch.cuda":
                self._block_cuda()
            self._record_new_resources()
            self._importing.pop()

    def _unlisted_package(self, name: str) -> str:
        file = file_of(name)
        return unlisted_package(file, self._packages, name) if is_installed_module(name, file) else ""

    def _import_statement(
        self,
        original: Any,
        name: str,
        globals: Any = None,
        locals: Any = None,
        fromlist: Any = (),
        level: int = 0,
    ) -> Any:
        """Wrap ``__import__`` to record imports of already loaded modules, which skip ``_find_and_load``."""
        module = original(name, globals, locals, fromlist, level)
        with suppress(ImportError, AttributeError):
            full = (
                importlib.util.resolve_name("." * level + name, globals.get("__package__")) if level else name
            )
            for imported in (full, *(f"{full}.{attribute}" for attribute in fromlist or ())):
                if imported in sys.modules:
                    self._record_importer(imported)
        return module

    def _list_variables(self, original: Any, environ: Any) -> Any:
        caller = sys._getframe(2)
        self._environ_copy_site = id(caller), caller.f_lasti
        return original(environ)

    def _read_variable(self, original: Any, environ: Any, key: Any) -> Any:
        """Record a read of an environment variable, unless it is part of copying the whole environment."""
        caller = sys._getframe(2)
        is_copy = caller.f_code.co_name == "__iter__" or self._environ_copy_site == (
            id(caller),
            caller.f_lasti,
        )
        if self._importing and not is_copy and isinstance(key, (str, bytes)):
            self.readers.setdefault(os.fsdecode(key), []).append(self._importing[-1])
            value = environ._data.get(os.fsencode(key))
            self.values.setdefault(os.fsdecode(key), set()).add(None if value is None else os.fsdecode(value))
        return original(environ, key)

    def _open(self, original: Any, file: Any, mode: str = "r", *args: Any, **kwargs: Any) -> Any:
        if "r" in mode and not isinstance(file, int):
            path = os.path.abspath(os.fsdecode(file))
            if not path.startswith(VIRTUAL_FILES):
                self._opened.add(path)
        return original(file, mode, *args, **kwargs)

    def _getpid(self, original: Any) -> Any:
        self._pid_readers.update(self._importing[-1:])
        return original()

    def _make_temporary(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        made = original(*args, **kwargs)
        if self._importing and self._importing[-1] == JIT_INSTANTIATOR:
            self.directories.append(made)
        elif self._importing:
            self._temporary[made[1] if isinstance(made, tuple) else made] = self._importing[-1]
        return made

    def _seed_globally(self, original: Any, *args: Any, **kwargs: Any) -> Any:
        self._mark_current_unsafe("seeds the global generator of random at import")
        return original(*args, **kwargs)

    def _seed(self, original: Any, generator: Any, a: Any = None, *args: Any, **kwargs: Any) -> Any:
        self.generators = [other for other in self.generators if other is not generator]
        if a is None:
            self.generators.append(generator)
        return original(generator, a, *args, **kwargs)

    def _block_cuda(self) -> None:
        def refuse(*args: Any, **kwargs: Any) -> None:
            self._mark_current_unsafe("initializes CUDA at import")
            raise RuntimeError("CUDA cannot be initialized in procguard-run's standby")

        for module, name in (("torch.cuda", "_lazy_init"), ("torch._C", "_cuda_init")):
            if hasattr(sys.modules.get(module), name):
                self._patch(sys.modules[module], name, refuse)


def fork_without_warning() -> int:
    """Fork next to threads, which ``Preloader`` checks. Python 3.15 would raise if warnings are errors."""
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", DeprecationWarning)
        return os.fork()


def set_environment(wanted: dict[str, str | None]) -> None:
    """Replace the contents of ``os.environ`` with ``wanted``. A value of None unsets the variable."""
    present = {key: value for key, value in wanted.items() if value is not None}
    for key, value in environment_diff(dict(os.environ), present).items():
        if value is None:
            del os.environ[key]
        else:
            os.environ[key] = value


def version_of(file: str) -> tuple[int, int] | None:
    try:
        status = os.stat(file)
    except OSError:
        return None
    return status.st_mtime_ns, status.st_size


def _is_shareable(target: str) -> bool:
    return target.startswith("/dev/") and not target.startswith(("/dev/shm/", "/dev/nvidia-uvm", "/dev/kfd"))


def _resources() -> list[str]:
    paths = [
        f"/proc/self/{kind}/{entry}" for kind in ("task", "fd") for entry in os.listdir(f"/proc/self/{kind}")
    ]
    return [path for path in paths if os.path.lexists(path)]  # skip the descriptor that listdir() opened
