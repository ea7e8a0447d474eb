"""The private framework APIs that the adapters override or use exist in the installed versions.

An override of a method that upstream removed is never called, and mypy does not check these libraries.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from importlib import import_module
from pathlib import Path

import pytest

pytestmark = [
    pytest.mark.filterwarnings("ignore"),  # raised by the frameworks on import
    pytest.mark.parametrize("framework", ["lightning", "transformers"]),
]


@pytest.fixture
def modules(framework):
    pytest.importorskip(framework)
    package = import_module(f"procguard.adapters.{framework}")
    found = [
        import_module(f"{package.__name__}.{each.name}") for each in pkgutil.iter_modules(package.__path__)
    ]
    return {module: ast.parse(inspect.getsource(module)) for module in found}


def attributes(tree):
    return {
        (ast.unparse(node.value), node.attr) for node in ast.walk(tree) if isinstance(node, ast.Attribute)
    }


def test_overridden_methods_exist_upstream(framework, modules):
    """A method is an override if it calls ``super()``, or if its own class never uses it."""
    overrides = []
    for module, tree in modules.items():
        for node in tree.body:
            if not isinstance(node, ast.ClassDef):
                continue
            base, used = getattr(module, node.name).__base__, attributes(node)
            if base.__module__.startswith(framework):
                names = {each.name for each in node.body if isinstance(each, ast.FunctionDef)}
                overrides += [(base, name) for name in names if ("self", name) not in used]
                overrides += [(base, name) for owner, name in used if owner == "super()"]
    assert overrides
    missing = {name for base, name in overrides if not hasattr(base, name)}
    # Optional public hooks: Lightning looks one up with hasattr(), and older Transformers lacks the other.
    assert missing <= {"parallel_devices", "get_resumed_dataloader"}


def test_private_attributes_exist_upstream(framework, modules):
    """Covers attributes of framework objects, including the methods that the adapters patch."""
    root = Path(import_module(framework).__file__).parent
    files = root.rglob("*.py") if framework == "lightning" else root.glob("train*.py")
    upstream = {name for file in files for name in re.findall(r"(?:def |\.)(_\w+)", file.read_text("utf-8"))}
    nodes = [node for tree in modules.values() for node in ast.walk(tree)]
    own = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    own |= {
        node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    }
    used = {
        name
        for tree in modules.values()
        for owner, name in attributes(tree)
        if re.match("_[a-z]", name) and not (owner == "self" and name in own)
    }
    assert used
    assert used - upstream == set()
