"""Static checks of how ProcGuard's adapters use the internals of Lightning, Transformers and Accelerate.

An adapter is the package that integrates ProcGuard with one framework. The tests parse its source code,
because mypy does not check these frameworks, and an override of a method that was removed upstream would
silently never be called.
"""

from __future__ import annotations

import ast
import inspect
import pkgutil
import re
from importlib import import_module
from pathlib import Path

import pytest

from tests.environments.transformers_names import OPTIONAL, wrapped_functions

pytestmark = [
    pytest.mark.integration,
    pytest.mark.filterwarnings("ignore"),
]  # raised by the frameworks on import

FRAMEWORKS = ["lightning", "transformers", "accelerate"]
WITH_INTERNALS = ["lightning", "transformers"]
"""The frameworks whose adapters use private names. The Accelerate adapter must use none."""


@pytest.fixture
def modules(framework):
    """Return the syntax tree of each module of the framework's adapter."""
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


def upstream_bases(cls, framework):
    return [base for base in cls.__mro__ if base.__module__.startswith(framework)]


def private_names(tree, inherited):
    """Yield private names that belong to another object, or that a class inherits from the framework."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Attribute) and (ast.unparse(node.value) != "self" or node.attr in inherited):
            name = node.attr
        elif isinstance(node, ast.alias) or (isinstance(node, ast.FunctionDef) and node.name in inherited):
            name = node.name
        elif isinstance(node, ast.Constant):
            name = str(node.value)
        else:
            continue
        if re.fullmatch(r"_[A-Za-z]\w*", name):
            yield name


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_only_the_adapters_internals_module_uses_private_names_of_the_framework(framework, modules):
    users = {}
    for module, tree in modules.items():
        classes = [getattr(module, node.name) for node in tree.body if isinstance(node, ast.ClassDef)]
        files = {inspect.getfile(base) for cls in classes for base in upstream_bases(cls, framework)}
        source = "".join(Path(file).read_text("utf-8") for file in files)
        if names := set(private_names(tree, set(re.findall(r"(?:def |self\.)(_\w+)", source)))):
            users[module.__name__.rpartition(".")[2]] = names
    assert set(users) == ({"internals"} if framework in WITH_INTERNALS else set()), users


@pytest.mark.parametrize("framework", FRAMEWORKS)
def test_methods_that_the_adapter_overrides_exist_in_the_installed_framework(framework, modules):
    """A subclass method counts as an override if it calls ``super()`` or if no adapter code calls it."""
    overrides = []
    called = {name for tree in modules.values() for owner, name in attributes(tree) if owner != "super()"}
    for module, tree in modules.items():
        for node in tree.body:
            if not isinstance(node, ast.ClassDef):
                continue
            base, used = getattr(module, node.name).__base__, attributes(node)
            if upstream_bases(base, framework):
                names = {each.name for each in node.body if isinstance(each, ast.FunctionDef)}
                overrides += [(base, name) for name in names if name not in called]
                overrides += [(base, name) for owner, name in used if owner == "super()"]
    assert overrides
    missing = {name for base, name in overrides if not hasattr(base, name)}
    # These methods are exempt from the check. Lightning uses parallel_devices and is_distributed only if they
    # are defined, older Transformers versions lack get_resumed_dataloader, and count_work is not an override.
    assert missing <= {"parallel_devices", "get_resumed_dataloader", "is_distributed", "count_work"}


@pytest.mark.parametrize("framework", WITH_INTERNALS)
def test_private_attributes_that_the_adapter_uses_exist_in_the_installed_framework(framework, modules):
    """Each underscore-prefixed attribute that the adapter uses must appear in the framework's source."""
    root = Path(import_module(framework).__file__).parent
    files = root.rglob("*.py") if framework == "lightning" else root.glob("train*.py")
    upstream = {name for file in files for name in re.findall(r"(?:def |\.)(_\w+)", file.read_text("utf-8"))}
    nodes = [node for tree in modules.values() for node in ast.walk(tree)]
    own = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    own |= {
        node.attr for node in nodes if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Store)
    }
    classes = [node for node in nodes if isinstance(node, ast.ClassDef)]
    own |= {
        ast.unparse(each.targets[0]) for node in classes for each in node.body if isinstance(each, ast.Assign)
    }
    used = {
        name
        for tree in modules.values()
        for owner, name in attributes(tree)
        if re.match("_[a-z]", name) and not (owner == "self" and name in own)
    }
    assert used
    assert used - upstream == set()


@pytest.mark.parametrize("package", ["lightning", "pytorch_lightning", "transformers"])
def test_private_and_wrapped_names_of_the_one_world_front_end_exist_in_the_installed_framework(package):
    root = Path(pytest.importorskip(package).__file__).parent
    files = root.glob("train*.py") if package == "transformers" else root.rglob("*.py")
    if package != "transformers":  # a logged metric inherits from this class
        files = [*files, Path(import_module("torchmetrics.metric").__file__)]
    if package == "pytorch_lightning":  # ``lightning`` contains its own copy of Fabric
        files.append(Path(import_module("lightning_fabric.utilities.distributed").__file__))
    upstream = {name for file in files for name in re.findall(r"(?:def |\.)(\w+)", file.read_text("utf-8"))}
    directory = Path(import_module("procguard.adapters.torch.one_world").__file__).parent
    own = sorted(directory.glob(f"{package.removeprefix('pytorch_')}*.py"))
    tree = ast.parse("".join(each.read_text("utf-8") for each in own).replace("super().", "self."))
    wrapped = {name for _, name, _ in wrapped_functions(ast.walk(tree))}
    used = {*private_names(tree, inherited=()), *wrapped} - OPTIONAL.keys() - {"skip_first_batches"}
    assert len(wrapped) > 8 and used - upstream == set()
    tables = [each for each in ast.walk(tree) if isinstance(each, (ast.Assign, ast.AnnAssign))]
    required = " ".join(text for text in map(ast.unparse, tables) if re.match(r"\w*HOOKS\b", text))
    assert wrapped & used <= set(re.findall(r"\w+", required)), "a version that lacks one must be rejected"
