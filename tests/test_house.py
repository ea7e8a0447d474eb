"""The house stays as drawn: who imports whom, what stays pure, what an import loads.

The drawing is ``HOUSE``, a rule for each room, and ``PURE``, the modules that decide. Why the rooms are cut
so says docs/architecture.md.
"""

from __future__ import annotations

import ast
import json
import re
import subprocess
import sys
from collections.abc import Iterator, Sequence
from importlib import import_module
from importlib.metadata import version
from pathlib import Path
from typing import NamedTuple

import pytest

import procguard
from procguard.aliases import ALIASES

REPOSITORY = Path(__file__).parent.parent
PACKAGE = REPOSITORY / "procguard"


class Room(NamedTuple):
    """What the modules of a folder, or one module, may import beside their own room."""

    ours: str = ""
    """The rooms that lie below it."""
    third_party: str = ""


NOUNS = "errors wire"
OUTSIDE = "ctrl_c env config transport adapters"
"""What only a module in ``DOORS`` reaches: there a program is put together from its settings."""

HOUSE = {
    "errors": Room(),
    "exit_codes": Room("errors"),
    "system": Room("errors", "psutil"),
    "env": Room("errors"),
    "wire": Room("errors system.signals", "msgspec"),
    "transport": Room(f"{NOUNS} system", "zmq"),
    "config": Room("errors env system.files", "pydantic pydantic_core yaml"),
    "lighthouse": Room(f"{NOUNS} exit_codes system transport.base", "click msgspec"),
    "client": Room(f"{NOUNS} exit_codes system transport.base", "msgspec"),
    "guard": Room(f"{NOUNS} system config adapters.communication.base", "pydantic pydantic_core"),
    "guard.config_file": Room(f"{NOUNS} guard config.tls"),
    "guard.guard": Room(f"{NOUNS} system guard web"),
    "adapters.communication": Room(f"{NOUNS} system transport config"),
    "adapters.collective": Room(f"{NOUNS} system", "numpy"),
    "adapters.torch": Room(
        "errors adapters.collective system client.manager client.checkpoint", "torch numpy msgspec"
    ),
    "adapters.lightning": Room("errors adapters.torch", "lightning torch"),
    "adapters.torchelastic": Room("errors wire client.rendezvous", "torch"),
    "adapters.transformers": Room("errors adapters.torch", "accelerate torch transformers"),
    "adapters.torchft": Room(f"{NOUNS} system ctrl_c env transport client lighthouse", "torch"),
    "adapters": Room(),
    "cli": Room(f"{NOUNS} {OUTSIDE} system guard", "click rich"),
    "web": Room(
        f"{NOUNS} {OUTSIDE} system guard cli", "fastapi prometheus_client pydantic starlette uvicorn"
    ),
    "demo": Room(
        f"{NOUNS} {OUTSIDE} exit_codes cli client adapters.collective",
        "click rich psutil numpy sklearn",
    ),
    "agent": Room(f"{NOUNS} exit_codes system config.worker guard client.rendezvous"),
    "agent.torch_compat": Room("errors system agent client.rendezvous", "torch"),
    "slurm": Room(f"{NOUNS} exit_codes system process.restart_policy process.stop_signals", "click"),
    "launcher": Room(f"{NOUNS} exit_codes system config.worker guard", "pydantic click"),
    "core": Room("guard"),
    "main": Room("errors exit_codes ctrl_c guard.guard", "click"),
    "ctrl_c": Room("main lighthouse.cli launcher.cli agent.command_line.cli"),
    "worker_launcher": Room("ctrl_c"),
    "__init__": Room("aliases guard.guard"),
    "aliases": Room(),
}
"""The longest name that fits a module is its rule. ``lighthouse``, ``client`` and ``guard`` run on different
machines: they speak in messages."""

DOORS = {
    *("lighthouse.cli", "lighthouse.page_process", "guard.guard", "guard.config_file"),
    *("client.manager", "client.options", "client.membership.listener", "client.worker.heartbeat"),
    *("client.membership.connect", "client.rendezvous.connect"),
    *("launcher.cli", "launcher.obituary"),
    "slurm.cli",
    *("agent.command_line.cli", "agent.__main__", "agent.nodes", "agent.embedded_lighthouse"),
}

PURE = {
    "adapters.torch.batch_order",
    "adapters.torchelastic.parameters",
    "agent.core",
    "agent.endpoints",
    "agent.environment",
    "agent.failures",
    "agent.spec",
    "agent.watch.steps",
    "agent.watch.stuck_workers",
    "agent.watch.timers",
    "adapters.torchft.arguments",
    "adapters.torchft.messages",
    "adapters.torchft.quorum_result",
    "adapters.torchft.results",
    "client.checkpoint.shards",
    "client.group.core",
    "client.membership.requests",
    "client.membership.session",
    "client.rendezvous.rounds",
    "client.rendezvous.session",
    "client.step.fence",
    "client.step.heal_plan",
    "client.step.process_group",
    "client.step.work",
    "client.worker.session",
    "exit_codes",
    "demo.agreement",
    "demo.timeline",
    "demo.faults",
    "demo.journal",
    "demo.report",
    "demo.story",
    "guard.control.api",
    "guard.control.protocol",
    "guard.control.snapshot",
    "process.health.active_checks",
    "process.health.events",
    "process.health.rules",
    "process.events",
    "process.exits",
    "process.lifecycle",
    "process.log_offsets",
    "process.termination_message",
    "guard.recovery.config_diff",
    "guard.recovery.plan",
    "process.restart_policy",
    "guard.recovery.tasks",
    "process.remote_messages",
    "guard.remote.session",
    "launcher.core",
    "launcher.record",
    "lighthouse.admission",
    "lighthouse.core",
    "lighthouse.events",
    "lighthouse.ids",
    "lighthouse.incidents.incident",
    "lighthouse.incidents.log",
    "lighthouse.incidents.step_times",
    "lighthouse.join_requests",
    "lighthouse.leases",
    "lighthouse.member_list",
    "lighthouse.members",
    "lighthouse.notices",
    "lighthouse.peer_levels",
    "lighthouse.quorum.rules",
    "lighthouse.quorum.requests",
    "lighthouse.rendezvous.formation",
    "lighthouse.rendezvous.offers",
    "lighthouse.rendezvous.requests",
    "lighthouse.rendezvous.run",
    "lighthouse.rendezvous.store",
    "lighthouse.snapshot",
    "lighthouse.quorum.standing",
    "lighthouse.timers",
    "slurm.core",
    "system.deadlines",
    "system.learned_timeout",
    "system.signals",
    "system.text",
    "web.access.admission",
    "web.api_errors",
    "web.metrics",
    "wire.group_messages",
    "wire.guard_messages",
    "wire.listener_messages",
    "wire.messages",
    "wire.protocol",
    "wire.rendezvous_messages",
    "wire.snapshot_messages",
}
"""Decisions and nouns: without a clock, a socket, a file, a thread or randomness, which come in as arguments.
They import nouns and each other."""

IMPURE_MODULES = {
    *("asyncio", "ctypes", "fcntl", "mmap", "multiprocessing", "os", "pathlib", "queue", "random", "sched"),
    *("secrets", "select", "selectors", "shutil", "socket", "ssl", "subprocess", "tempfile", "threading"),
    *("time", "uuid"),
}
IMPURE_CALLS = {"open", "print", "input", "datetime.now", "datetime.utcnow", "datetime.today", "date.today"}


# --- who imports whom ---


def module_name(path: Path) -> str:
    return ".".join(path.relative_to(PACKAGE).with_suffix("").parts)


MODULES = {module_name(path): path for path in sorted(PACKAGE.rglob("*.py"))}


def lies_in(module: str, rooms: Sequence[str]) -> bool:
    return any(f"{module}.".startswith(f"{room}.") for room in rooms)


def room_of(module: str) -> str:
    """The name in ``HOUSE`` whose rule holds; empty where there is none."""
    return max((room for room in HOUSE if lies_in(module, [room])), key=len, default="")


def imports(tree: ast.AST, module: str) -> Iterator[str]:
    """The full name of everything imported, be it a module or a name in one."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = f"procguard.{module}".split(".")[: -node.level] if node.level else []
            origin = ".".join([*above, *filter(None, [node.module])])
            yield from (f"{origin}.{alias.name}" for alias in node.names)


def violations(source: str, module: str) -> list[str]:
    """What this module's source does that it may not; a sentence each."""
    tree, room = ast.parse(source), room_of(module)
    rule = HOUSE[room]
    reachable = [room, *rule.ours.split(), *(OUTSIDE.split() if module in DOORS else [])]
    wrong = []
    for imported in sorted(set(imports(tree, module))):
        top, _, inside = imported.partition(".")
        if top == "procguard":
            if inside and not lies_in(inside, reachable):
                wrong.append(
                    f"imports {inside}: from {room} one reaches {', '.join(reachable[1:]) or 'nothing'}"
                )
            elif inside and module in PURE and not lies_in(inside, ["errors", "wire", *PURE]):
                wrong.append(f"imports {inside}, which is not pure")
        elif top not in sys.stdlib_module_names and top not in rule.third_party.split():
            wrong.append(f"imports {imported}, which {room} may not")
    return wrong + (impurities(tree, module) if module in PURE else [])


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
    """Drops what stands under ``if TYPE_CHECKING``: it never runs."""

    def visit_If(self, node: ast.If) -> ast.AST | list[ast.stmt]:
        return node.orelse if ast.unparse(node.test).endswith("TYPE_CHECKING") else self.generic_visit(node)


@pytest.mark.parametrize("module", MODULES)
def test_imports_go_downward_only(module: str) -> None:
    assert room_of(module), f"procguard.{module} is in no room: give its folder a rule in HOUSE"
    wrong = violations(MODULES[module].read_text(encoding="utf-8"), module)
    assert not wrong, f"procguard.{module} " + "; ".join(wrong)


def test_what_the_drawing_names_is_there() -> None:
    known = {*MODULES, *(name.removesuffix(".__init__") for name in MODULES)}
    assert {*PURE, *DOORS, *HOUSE} - known == set()


@pytest.mark.parametrize("folder", sorted({path.parent for path in MODULES.values()}), ids=lambda f: f.name)
def test_package_has_a_docstring(folder: Path) -> None:
    assert ast.get_docstring(ast.parse((folder / "__init__.py").read_text(encoding="utf-8")))


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("client.membership.session", "from procguard.errors import UsageError"),
        ("client.membership.session", "from procguard.client.step import fence"),
        ("client.membership.session", "from datetime import timedelta"),
        ("client.membership.session", "if TYPE_CHECKING:\n    from random import Random"),
        ("client.membership.link", "import os\nfrom procguard.client.membership.session import Session"),
        ("client.membership.link", "from procguard.transport.base import MemberTransport"),
        ("client.membership.link", "import procguard"),
        ("client.manager", "from procguard.transport.zmq.endpoints import ZmqMemberTransport"),
        ("client.__init__", "from .manager import Manager"),
        ("adapters.collective.ring", "import numpy\nfrom procguard.adapters.collective import links"),
        ("main", "def main():\n    from procguard.guard.guard import ProcGuard"),
    ],
)
def test_what_a_module_may_do(module: str, source: str) -> None:
    assert violations(source, module) == []


@pytest.mark.parametrize(
    ("module", "source", "said"),
    [
        ("errors", "import procguard.client", "from errors one reaches nothing"),
        ("errors", "import zmq", "imports zmq, which errors may not"),
        ("client.membership.session", "import time", "imports time, but pure"),
        ("client.membership.session", "def f():\n    from os import path", "imports os, but pure"),
        (
            "client.membership.session",
            "from datetime import datetime\nx = datetime.now()",
            "calls datetime.now",
        ),
        (
            "client.membership.session",
            "import datetime\nx = datetime.datetime.now()",
            "calls datetime.datetime",
        ),
        ("client.membership.session", "x = open('f')", "calls open, but pure"),
        (
            "client.membership.session",
            "from . import link",
            "imports client.membership.link, which is not pure",
        ),
        ("client.membership.session", "if TYPE_CHECKING:\n    from .link import Link", "which is not pure"),
        ("client.membership.session", "from ...lighthouse.core import Core", "imports lighthouse.core"),
        (
            "client.membership.link",
            "from procguard.transport.zmq.endpoints import ZmqMemberTransport",
            "transport.zmq",
        ),
        (
            "client.manager",
            "import procguard.lighthouse.cli",
            "imports lighthouse.cli: from client one reaches",
        ),
        ("lighthouse.cli", "from procguard.client import Manager", "imports client.Manager"),
        ("transport.memory", "import procguard.client", "imports client: from transport one reaches"),
        ("transport.memory", "from procguard.attic import old", "imports attic.old"),
    ],
)
def test_what_a_module_may_not_do(module: str, source: str, said: str) -> None:
    (wrong,) = violations(source, module)
    assert said in wrong


# --- what users may import ---

NAMED = re.compile(r"\bprocguard(?:\.[a-z_]+)+(?<!\.service)\b")
SHOWN = re.compile(r"^\s*from (procguard[\w.]*) import ([\w, ]+)$", re.MULTILINE)
PAGES = [REPOSITORY / "README.md", *sorted((REPOSITORY / "docs").rglob("[a-z]*.md"))]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.name)
def test_what_a_page_names_can_be_imported(page: Path) -> None:
    text = page.read_text(encoding="utf-8")
    for module, names in SHOWN.findall(text):
        if not module.startswith(
            "procguard.adapters"
        ):  # they need numpy or torch, whose own tests import them
            assert all(hasattr(import_module(module), name.strip()) for name in names.split(",")), module
    for name in set(NAMED.findall(text)):
        inside = name.partition(".")[2]
        assert {inside, inside.rpartition(".")[0], f"{inside}.__init__"} & {*MODULES, *ALIASES, "sim"}, (
            f"{name} is not there"
        )


# --- what an import loads ---


def loaded_by(statement: str) -> set[str]:
    """The modules that the statement adds to a fresh interpreter's."""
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
    return tops - set(sys.stdlib_module_names) - {"procguard"}


def ours(loaded: set[str]) -> set[str]:
    return {name.partition(".")[2] for name in loaded if name.startswith("procguard.")}


def test_importing_the_package_imports_nothing_else() -> None:
    loaded = loaded_by("import procguard")
    assert ours(loaded) == set()
    assert third_parties(loaded) == set()
    assert "importlib.metadata" not in loaded


def test_the_version_is_the_installed_one() -> None:
    assert procguard.__version__ == version("procguard")
    with pytest.raises(AttributeError, match="has no attribute 'versoin'"):
        _ = procguard.versoin


def test_the_variables_cost_a_trainer_nothing_but_themselves() -> None:
    loaded = loaded_by("import procguard.env")
    assert ours(loaded) == {"env", "errors"}
    assert third_parties(loaded) == set()


def test_a_listener_loads_its_own_rooms_zmq_and_msgspec_only() -> None:
    """Its start-up time and its memory are paid once for every trainer of the machine."""
    loaded = loaded_by("import procguard.client.membership.listener")
    strangers = third_parties(loaded) - {"zmq", "msgspec"}
    strangers -= {"typing_extensions"}  # msgspec looks for it
    assert {name for name in strangers if not name.startswith(("cython_runtime", "_cython_"))} == set()
    rooms = ["errors", "system", "wire", "transport", "client.group", "client.membership"]
    assert {module for module in ours(loaded) if not lies_in(module, rooms)} == {"client"}


# --- who reads the variables ---


READING = re.compile(r"""(environ\[|environ\.get\(|getenv\()\s*["'](PROCGUARD|TORCHFT)_""")


@pytest.mark.parametrize("module", [module for module in MODULES if module != "env"])
def test_only_env_reads_our_variables(module: str) -> None:
    assert not READING.search(MODULES[module].read_text(encoding="utf-8")), "ask procguard.env for it"
