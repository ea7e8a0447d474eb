"""Copies the package, with a probe at the entry of each function.

The probe is a statement, not a wrapper, so code that inspects its callers sees the usual frames.
"""

from __future__ import annotations

import ast
import shutil
from pathlib import Path

REPOSITORY = Path(__file__).parents[2]
PROBE_MODULE = "_inject_probe"
BOUNDARY_STATEMENTS = {
    "containment/boundary:Boundary.__enter__": "_injector.enter(self)",
    "containment/boundary:Boundary.__exit__": "_injector.leave()",
}
UNTOUCHED = ("_program", "sitecustomize")
"""The endings of the modules that run without the package on their path."""


def instrument(directory: Path) -> None:
    """Write the copy to ``directory``, which then belongs on ``PYTHONPATH``."""
    package = directory / "procguard"
    shutil.copytree(REPOSITORY / "procguard", package, ignore=shutil.ignore_patterns("__pycache__"))
    shutil.copy(Path(__file__).with_name("probe.py"), directory / f"{PROBE_MODULE}.py")
    for path in package.rglob("*.py"):
        if not path.stem.endswith(UNTOUCHED):
            tree = ast.parse(path.read_bytes())
            _add_probes(tree, f"{path.relative_to(package).with_suffix('')}:")
            _prepend(tree, f"from {PROBE_MODULE} import probe as _injector")
            path.write_text(ast.unparse(tree), encoding="utf-8")


def _add_probes(scope: ast.AST, prefix: str) -> None:
    for node in ast.iter_child_nodes(scope):
        if isinstance(node, (ast.ClassDef, ast.FunctionDef)):
            _add_probes(node, f"{prefix}{node.name}.")
        elif isinstance(node, ast.stmt):
            _add_probes(node, prefix)
        if not isinstance(node, ast.FunctionDef):
            continue
        name = prefix + node.name
        if name in BOUNDARY_STATEMENTS:
            _prepend(node, BOUNDARY_STATEMENTS[name])
        elif not name.startswith("containment/"):
            # Like a real bug, this is an operation that fails, of a type that no handler expects.
            _prepend(node, f"if _injector.should_fail({name!r}): 1 / 0")


def _prepend(node: ast.Module | ast.FunctionDef, statement: str) -> None:
    index = 0 if ast.get_docstring(node) is None else 1
    while index < len(node.body) and getattr(node.body[index], "module", "") == "__future__":
        index += 1
    node.body[index:index] = ast.parse(statement).body
