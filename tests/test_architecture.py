"""Structural rules for the code base, covering I/O, imports and access to environment variables.

A pure module is one that must not use the clock, randomness or I/O directly, and receives them as arguments
instead. ``PURE`` lists these modules. The layering of packages is checked separately, by import-linter.
"""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from collections import Counter
from collections.abc import Iterator, Sequence
from graphlib import TopologicalSorter
from importlib import import_module
from importlib.metadata import version
from pathlib import Path

import pytest

import procguard
from procguard.aliases import ALIASES, MOVED
from tests.harness.process import REPOSITORY

PACKAGE = REPOSITORY / "procguard"


PURE = {
    "adapters.auto.matching",
    "adapters.torch.one_world.epochs.machine",
    "adapters.torch.one_world.nan.rules",
    "adapters.torch.replicas.data.batch_order",
    "adapters.torch.replicas.loop.position",
    "adapters.torch.replicas.repeats.norm_history",
    "adapters.torch.replicas.repeats.rules",
    "adapters.torchelastic.parameters",
    "arrays.complex_views",
    "arrays.dtensors",
    "snapshots.trainings.identity",
    "rehearsal.comparison",
    "rehearsal.file_comparison",
    "rehearsal.noise",
    "rehearsal.numbering",
    "rehearsal.plan",
    "rehearsal.records",
    "rehearsal.suspects",
    "rehearsal.verdict",
    "report.accounting",
    "report.corrections",
    "report.facts",
    "report.history",
    "report.builder",
    "report.record",
    "report.writer_lease",
    "report.totals",
    "snapshots.fingerprints",
    "report.live.account",
    "report.live.alerts",
    "lighthouse.incidents.accounts",
    "lighthouse.incidents.feed",
    "lighthouse.incidents.feed_events",
    "agent.checks.rules",
    "agent.group.machine",
    "agent.group.messages",
    "agent.group.restart_budget",
    "agent.discovery.hosting",
    "agent.discovery.hosting_state",
    "agent.discovery.hosting_types",
    "report.console.events",
    "report.console.replica_wording",
    "report.console.replicas",
    "report.console.wording",
    "report.console.workers",
    "agent.plan",
    "lighthouse.node_list",
    "lighthouse.node_ranks",
    "lighthouse.node_training",
    "lighthouse.other_jobs",
    "lighthouse.rendezvous.silent_nodes",
    "lighthouse.regrouping",
    "lighthouse.rendezvous.notes",
    "lighthouse.quorum.observers",
    "hook.locations",
    "agent.hangs.evidence",
    "agent.hangs.origin",
    "agent.hangs.root_cause",
    "agent.hangs.blockages",
    "agent.hangs.wording",
    "agent.node.machine",
    "agent.workers.safe_packages",
    "agent.workers.preload_plan",
    "agent.workers.warm_policy",
    "agent.discovery.endpoints",
    "agent.workers.environment",
    "agent.spec",
    "agent.hangs.limit",
    "agent.hangs.deadlocks",
    "agent.hangs.stragglers",
    "agent.hangs.steps",
    "agent.hangs.timers",
    "agent.hangs.detector",
    "adapters.torchft.arguments",
    "adapters.torchft.messages",
    "adapters.torchft.quorum_result",
    "adapters.torchft.results",
    "client.healing.shards",
    "client.group.core",
    "client.group.decisions",
    "client.step.catch_up",
    "client.step.description",
    "client.step.heal_check",
    "client.membership.requests",
    "client.membership.session",
    "client.rendezvous.rounds",
    "client.rendezvous.session",
    "client.step.fence",
    "client.step.heal_plan",
    "client.step.process_group",
    "client.step.work",
    "exit_codes",
    "demo.agreement",
    "demo.timeline",
    "demo.faults",
    "demo.journal",
    "demo.report",
    "demo.scenario",
    "guard.control.api",
    "guard.control.protocol",
    "guard.control.snapshot",
    "guard.monitoring.active_checks",
    "process.health.events",
    "guard.monitoring.rules",
    "process.events",
    "process.exits",
    "process.lifecycle",
    "process.log_offsets",
    "process.termination_message",
    "guard.recovery.config_diff",
    "guard.recovery.plan",
    "process.restart_policy",
    "guard.recovery.tasks",
    "guard.remote.messages",
    "guard.remote.session",
    "guard.remote_agent.core",
    "lighthouse.admission",
    "lighthouse.core",
    "lighthouse.events",
    "lighthouse.health",
    "lighthouse.ids",
    "lighthouse.incidents.cost",
    "lighthouse.incidents.log",
    "lighthouse.incidents.step_times",
    "lighthouse.join_requests",
    "lighthouse.heartbeats",
    "lighthouse.member_list",
    "lighthouse.members",
    "lighthouse.node_checks",
    "lighthouse.notices",
    "lighthouse.outcome",
    "lighthouse.peer_levels",
    "lighthouse.quorum.rules",
    "lighthouse.quorum.requests",
    "lighthouse.recovery",
    "lighthouse.rendezvous.formation",
    "lighthouse.rendezvous.node_state",
    "lighthouse.rendezvous.offers",
    "lighthouse.rendezvous.replacement",
    "lighthouse.rendezvous.requests",
    "lighthouse.rendezvous.run",
    "lighthouse.rendezvous.store",
    "lighthouse.snapshot",
    "lighthouse.quorum.standing",
    "lighthouse.timers",
    "slurm.core",
    "snapshots.mirrors.schedule",
    "snapshots.schedule",
    "system.deadlines",
    "system.progress",
    "system.signals",
    "system.stacks",
    "system.text",
    "web.access.admission",
    "web.api_errors",
    "web.metrics",
    "wire.check_messages",
    "wire.group_messages",
    "wire.guard_messages",
    "wire.listener_messages",
    "wire.messages",
    "wire.outcome_messages",
    "wire.progress_messages",
    "wire.protocol",
    "wire.recovery_messages",
    "wire.rendezvous_messages",
    "wire.snapshot_messages",
}
"""Modules that receive time, randomness and I/O as arguments, and import only each other."""

PURE_NAMES = ("env.Address", "env.parse_address")
"""A value type and its parser, from a module that also reads the environment."""

IMPURE_MODULES = {
    *("asyncio", "ctypes", "fcntl", "mmap", "multiprocessing", "os", "pathlib", "queue", "random", "sched"),
    *("secrets", "select", "selectors", "shutil", "socket", "ssl", "subprocess", "tempfile", "threading"),
    *("time", "uuid"),
}
IMPURE_CALLS = {"open", "print", "input", "datetime.now", "datetime.utcnow", "datetime.today", "date.today"}


def module_name(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE).with_suffix("").parts)


MODULES = {module_name(path): path for path in sorted(PACKAGE.rglob("*.py"))}


def is_within(module: str, packages: Sequence[str]) -> bool:
    return any(f"{module}.".startswith(f"{package}.") for package in packages)


def imports(tree: ast.AST, module: str) -> Iterator[str]:
    """Yield the full name of every imported module or module attribute."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = f"procguard.{module}".split(".")[: -node.level] if node.level else []
            origin = ".".join([*above, *filter(None, [node.module])])
            yield from (f"{origin}.{alias.name}" for alias in node.names)


def violations(source, module):
    tree = ast.parse(source)
    impure_imports = [
        f"imports {name}, which is not pure"
        for name in sorted(set(imports(tree, module)))
        if name.startswith("procguard.")
        and not is_within(name.removeprefix("procguard."), ["errors", "wire", *PURE_NAMES, *PURE])
    ]
    return impure_imports + impurities(tree, module)


def impurities(tree: ast.Module, module: str) -> list[str]:
    running = WithoutTypeChecking().visit(tree)
    found = {
        f"imports {top}"
        for name in imports(running, module)
        if (top := name.partition(".")[0]) in IMPURE_MODULES
    }
    for node in ast.walk(running):
        if isinstance(node, ast.Call) and ".".join(ast.unparse(node.func).split(".")[-2:]) in IMPURE_CALLS:
            found.add(f"calls {ast.unparse(node.func)}")
    return [f"{what}, but pure code gets time, randomness and I/O as arguments" for what in sorted(found)]


class WithoutTypeChecking(ast.NodeTransformer):
    """Removes ``if TYPE_CHECKING`` blocks, which never run."""

    def visit_If(self, node: ast.If) -> ast.AST | list[ast.stmt]:
        return node.orelse if ast.unparse(node.test).endswith("TYPE_CHECKING") else self.generic_visit(node)


@pytest.mark.parametrize("module", [name for name in MODULES if is_within(name, PURE)])
def test_a_pure_module_does_no_io_and_imports_no_impure_module(module):
    assert violations(MODULES[module].read_text(encoding="utf-8"), module) == []


def test_every_module_listed_as_pure_exists():
    assert [name for name in PURE if not any(is_within(module, [name]) for module in MODULES)] == []


@pytest.mark.parametrize(
    ("source", "problem"),
    [
        ("import time", "imports time"),
        ("def f():\n    from os import path", "imports os"),
        ("from datetime import datetime\nx = datetime.now()", "calls datetime.now"),
        ("x = open('f')", "calls open"),
        ("from . import link", "client.membership.link"),
        ("if TYPE_CHECKING:\n    from .link import Link", "client.membership.link"),
    ],
)
def test_the_purity_check_detects_io_calls_and_imports_of_impure_modules(source, problem):
    (found,) = violations(source, "client.membership.session")
    assert problem in found


def test_no_module_waits_on_a_simple_queue_with_a_timeout():
    """On Python 3.10 and 3.11, ``SimpleQueue.get`` never returns if its timeout expires as it starts."""
    sources = {name: path.read_text(encoding="utf-8") for name, path in MODULES.items()}
    assert not [name for name, text in sources.items() if "SimpleQueue" in text and ".get(timeout=" in text]


# --- Imports shown in the documentation ---

NAMED = re.compile(r"\bprocguard(?:\.[a-z_]+)+(?<!\.service)\b")
SHOWN = re.compile(r"^\s*from (procguard[\w.]*) import ([\w, ]+)$", re.MULTILINE)
PAGES = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("[a-z]*.md"))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_procguard_modules_and_imports_shown_in_the_docs_exist(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for module, names in SHOWN.findall(text):
        # Skip imports from ``procguard.adapters``, which need NumPy or PyTorch. The adapter tests cover them.
        if not module.startswith("procguard.adapters"):
            assert all(hasattr(import_module(module), name.strip()) for name in names.split(",")), module
    for name in set(NAMED.findall(text)):
        inside = name.partition(".")[2]
        if not {inside, f"{inside}.__init__"} & {*MODULES, *ALIASES, *MOVED}:
            module, _, attribute = name.rpartition(".")
            assert hasattr(import_module(module), attribute), f"{name} does not exist"


# --- Import cost ---


def loaded_by(statement: str) -> set[str]:
    """Return the modules that ``statement`` loads in a fresh interpreter."""
    program = (
        "import json, sys; before = set(sys.modules); {}; print(json.dumps([*set(sys.modules) - before]))"
    )
    answer = subprocess.run(
        [sys.executable, "-c", program.format(statement)],
        cwd=REPOSITORY,
        capture_output=True,
        text=True,
        timeout=60,
        check=False,
    )
    assert answer.returncode == 0, answer.stderr
    return set(json.loads(answer.stdout))


def third_parties(loaded: set[str]) -> set[str]:
    tops = {name.partition(".")[0] for name in loaded}
    unlisted_stdlib = {"_missing_stdlib_info"}  # which Python 3.15 generates in its build
    return tops - set(sys.stdlib_module_names) - unlisted_stdlib - {"procguard"}


def procguard_modules(loaded: set[str]) -> set[str]:
    return {name.partition(".")[2] for name in loaded if name.startswith("procguard.")}


def test_importing_procguard_loads_no_submodule_or_third_party_package() -> None:
    loaded = loaded_by("import procguard")
    assert procguard_modules(loaded) == set()
    assert third_parties(loaded) == set()
    assert "importlib.metadata" not in loaded


def test_the_version_attribute_matches_the_installed_package() -> None:
    """Accessing an unknown attribute of the ``procguard`` package still raises ``AttributeError``."""
    assert procguard.__version__ == version("procguard")
    with pytest.raises(AttributeError, match="has no attribute 'versoin'"):
        _ = procguard.versoin


def test_importing_procguard_env_loads_only_procguard_errors_and_the_standard_library() -> None:
    loaded = loaded_by("import procguard.env")
    assert procguard_modules(loaded) == {"env", "errors"}
    assert third_parties(loaded) == set()


def test_the_monitor_process_imports_only_zmq_msgspec_and_a_few_procguard_packages() -> None:
    """Each trainer starts its own monitor process, so extra imports cost time and memory per trainer."""
    loaded = loaded_by("import procguard.client.membership.listener")
    unexpected = third_parties(loaded) - {"zmq", "msgspec"}
    unexpected -= {"typing_extensions"}  # msgspec tries to import typing_extensions
    assert {name for name in unexpected if not name.startswith(("cython_runtime", "_cython_"))} == set()
    packages = ["errors", "system", "wire", "transport", "client.group", "client.membership"]
    assert {module for module in procguard_modules(loaded) if not is_within(module, packages)} == {"client"}


# --- Environment variable access ---


OWN_VARIABLE = re.compile(r"(PROCGUARD|TORCHFT)_\w+")
WITHOUT_ENV_MODULE = ("hook", "containment", "transport.address_file", "transport.progress_channel")
"""Modules that cannot import ``procguard.env``.

The hook runs without ProcGuard, and loads ``containment``. Listeners import the other two and must start
quickly.
"""


def string_constants(tree: ast.Module) -> Iterator[tuple[str, object]]:
    """Yield the module-level names that are assigned a literal, with their values."""
    for node in tree.body:
        if isinstance(node, (ast.Assign, ast.AnnAssign)):
            target = node.targets[0] if isinstance(node, ast.Assign) else node.target
            names, values = getattr(target, "elts", [target]), getattr(node.value, "elts", [node.value])
            for name, value in zip(names, values, strict=False):
                if isinstance(value, ast.Constant):
                    yield ast.unparse(name), value.value


def direct_reads(sources: dict[str, str]) -> list[str]:
    """Return each ``environ[name]``, ``environ.get(name)`` and ``getenv(name)`` of a ProcGuard variable.

    ``sources`` maps module names to source code. The name may be a literal, or a constant that the module
    defines or imports.
    """
    is_relevant = re.compile("PROCGUARD_|TORCHFT_|environ\\b|getenv").search
    trees = {module: ast.parse(source) for module, source in sources.items() if is_relevant(source)}
    constants = {
        f"procguard.{module.removesuffix('.__init__')}.{name}": variable
        for module, tree in trees.items()
        for name, variable in string_constants(tree)
    }
    found = []
    for module, tree in trees.items():
        imported = {name.rpartition(".")[2]: name for name in imports(tree, module)}
        for node in ast.walk(tree):
            if isinstance(node, ast.Subscript) and isinstance(node.ctx, ast.Load):
                reader, key = node.value, node.slice
            elif isinstance(node, ast.Call) and node.args:
                reader, key = node.func, node.args[0]
            else:
                continue
            if not ast.unparse(reader).endswith(("environ", "environ.get", "getenv")):
                continue
            first, dot, rest = ast.unparse(key).partition(".")
            origin = imported.get(first, f"procguard.{module.removesuffix('.__init__')}.{first}")
            variable = key.value if isinstance(key, ast.Constant) else constants.get(origin + dot + rest)
            if OWN_VARIABLE.fullmatch(str(variable)):
                found.append(f"{module} reads {variable}")
    return found


def test_procguard_environment_variables_are_read_only_through_procguard_env() -> None:
    sources = {module: path.read_text(encoding="utf-8") for module, path in MODULES.items()}
    found = [read for read in direct_reads(sources) if not is_within(read.split()[0], WITHOUT_ENV_MODULE)]
    assert found == [], "read them with procguard.env.Variable"


@pytest.mark.parametrize(
    "source",
    [
        'os.environ["PROCGUARD_X"]',
        'NAME, OTHER = "PROCGUARD_X", 1\nos.getenv(NAME)',
        "from procguard.names import NAME\nenviron.get(NAME)",
        "from procguard import names\nos.environ.get(names.NAME)",
    ],
)
def test_the_source_scan_detects_a_procguard_variable_read_directly_from_os_environ(source: str) -> None:
    assert direct_reads({"names": 'NAME = "PROCGUARD_X"', "reader": source}) == ["reader reads PROCGUARD_X"]


@pytest.mark.parametrize("name", ["all_gather_object", "broadcast_object_list", "recv_object_list"])
def test_ruff_rejects_torch_distributed_collectives_that_unpickle_objects(name):
    ruff = pytest.importorskip("ruff.__main__").find_ruff_bin()
    source = f"import torch.distributed as dist\n\ndist.{name}([])\n"
    command = [ruff, "check", "--no-cache", "--stdin-filename=procguard/example.py"]
    ran = subprocess.run(command, input=source, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert "TID251" in ran.stdout


# --- Layout ---


def test_no_directory_has_more_than_25_modules():
    counts = Counter(path.parent for path in MODULES.values())
    assert [directory for directory, count in counts.items() if count > 25] == []


@pytest.mark.parametrize("package", ["procguard", "stress/sim"])
def test_no_modules_import_each_other_in_a_cycle_even_for_type_checking(package):
    graph = {}
    for path in (REPOSITORY / package).rglob("*.py"):
        imports = re.findall(r"(?m)^ *from ([\w.]+) import (\([^)]*\)|.*)", path.read_text(encoding="utf-8"))
        graph[".".join(path.relative_to(REPOSITORY).with_suffix("").parts)] = [
            name
            for module, names in imports
            for name in (module, *re.sub(r"\W+", f" {module}.", f" {names}").split())
        ]
    TopologicalSorter(graph).prepare()
