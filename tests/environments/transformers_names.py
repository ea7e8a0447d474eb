"""Compares the adapter's source with that of several Transformers releases, without importing either.

The names come from the adapter's source, so there is no list to maintain. A name counts as Transformers' own
if any release has it, which also catches an override that a release no longer calls.
"""

from __future__ import annotations

import ast
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import cache
from inspect import Parameter, Signature

CLASSES = {
    "trainer": ("transformers.trainer", "Trainer"),
    "args": ("transformers.training_args", "TrainingArguments"),
    "state": ("transformers.trainer_callback", "TrainerState"),
    "control": ("transformers.trainer_callback", "TrainerControl"),
    "callback_handler": ("transformers.trainer_callback", "CallbackHandler"),
    "board": ("transformers.integrations.integration_utils", "TensorBoardCallback"),
}
"""Maps the name under which the adapter holds an object to its module and class."""
OPTIONAL = {
    "_initial_global_step": "read through vars(), with a default",
    "get_resumed_dataloader": "older releases skip the batches of an empty loader instead",
}
"""Names that the adapter may override or look up by string, although some releases lack them."""

_parse = cache(ast.parse)  # most modules are the same in several releases


class Release:
    """The source of one release. ``read`` returns a module's text, or "" if there is no such module."""

    def __init__(self, read: Callable[[str], str | bytes]):
        self.module = cache(lambda name: _parse(read(name)))

    def definition(self, module, name):
        return next((each for each in self.module(module).body if getattr(each, "name", "") == name), None)

    def exports(self, module):
        return _bound_names(self.module(module).body)

    def members(self, holder):
        found = self.definition(*CLASSES[holder])
        return _members(found) if found else set()


class Adapter:
    """What the adapter's modules use."""

    def __init__(self, sources: Iterable[str]):
        self.nodes = [node for source in sources for node in ast.walk(ast.parse(source))]
        classes = [each for each in self.nodes if isinstance(each, ast.ClassDef)]
        trainers = [each for each in classes if each.name.endswith("Trainer")]
        self.own = {name for each in trainers for name in _members(each)}
        self.methods = [method for each in trainers for method in _methods(each)]
        self.trainer_nodes = [node for each in trainers for node in ast.walk(each)]
        self.wrapped = list(wrapped_functions(self.nodes))
        self.imports = [
            (node.module, alias.name)
            for node in self.nodes
            if isinstance(node, ast.ImportFrom) and (node.module or "").split(".")[0] == "transformers"
            for alias in node.names
        ]

    def attributes(self, holder):
        found = _attributes(self.nodes, {holder, f"_{holder}"})
        found |= {name for owner, name, _ in self.wrapped if holder.endswith(owner) and name not in OPTIONAL}
        return found | _attributes(self.trainer_nodes, {"self", "super"}) if holder == "trainer" else found

    def private_strings(self):
        """Return the private names that may be looked up with ``vars`` or ``getattr``."""
        values = (node.value for node in self.nodes if isinstance(node, ast.Constant))
        return {each for each in values if isinstance(each, str) and each.startswith("_")}


def wrapped_functions(nodes):
    """Yield the owner's name, the function's name and the wrapper's name of each call of ``wrap``."""
    for call in _calls(nodes):
        if isinstance(call.func, ast.Name) and call.func.id == "wrap":
            _, owner, name, wrapper = call.args
            yield str(_last_name(owner)), name.value, _last_name(wrapper)


def problems(adapter: Adapter, releases: Mapping[str, Release]) -> dict[str, list[str]]:
    """Return, for each version, what the adapter needs and does not find there."""
    found = {
        version: [
            *_import_problems(adapter, each),
            *_call_problems(adapter, each),
            *_variable_problems(adapter, each),
        ]
        for version, each in releases.items()
    }
    for holder, (_, class_name) in CLASSES.items():
        members = {version: release.members(holder) for version, release in releases.items()}
        known, used = set().union(*members.values()), adapter.attributes(holder)
        needed = used & known
        if holder == "trainer":
            needed |= used - adapter.own
            needed |= ((adapter.own | adapter.private_strings()) & known) - OPTIONAL.keys()
        needed = {name for name in needed if not name.startswith("__")}
        for version, present in members.items():
            found[version] += [f"{class_name}.{name} is missing" for name in sorted(needed - present)]
    return found


def _import_problems(adapter: Adapter, release: Release) -> Iterator[str]:
    for module, name in adapter.imports:
        if name not in release.exports(module):
            yield f"{module}.{name} is missing"
        elif isinstance(function := release.definition(module, name), ast.FunctionDef):
            for call in _calls(adapter.nodes):
                if isinstance(call.func, ast.Name) and call.func.id == name and not _accepts(function, call):
                    yield f"{module}.{name} does not accept {ast.unparse(call)}"


def _call_problems(adapter: Adapter, release: Release) -> Iterator[str]:
    """Check the adapter's calls against Trainer's methods, and Trainer's calls against the overrides."""
    if (trainer := release.definition(*CLASSES["trainer"])) is None:
        return
    theirs = {method.name: method for method in _methods(trainer)}
    for call in _method_calls(adapter.trainer_nodes):
        if call.func.attr in theirs and not _accepts(theirs[call.func.attr], call):
            yield f"Trainer does not accept {ast.unparse(call)}"
    functions = {each.name: each for each in adapter.nodes if isinstance(each, ast.FunctionDef)}
    wrappers = {
        name: functions.get(wrapper) for owner, name, wrapper in adapter.wrapped if owner == "trainer"
    }
    for call in _method_calls(ast.walk(trainer)):
        wrapper = wrappers.get(call.func.attr)
        if wrapper and not _keywords_read(wrapper) <= {each.arg for each in call.keywords}:
            yield f"the wrapper does not accept {ast.unparse(call)}"
        for method in adapter.methods:
            if method.name == call.func.attr and not (
                _accepts(method, call) and _keywords_read(method) <= {each.arg for each in call.keywords}
            ):
                yield f"the override does not accept {ast.unparse(call)}"


def _variable_problems(adapter: Adapter, release: Release) -> Iterator[str]:
    """Check each ``variables["name"]`` against the local variables of the Trainer's loop."""
    lookups = [node for node in adapter.nodes if isinstance(node, ast.Subscript)]
    keys = [each.slice for each in lookups if _last_name(each.value) in ("variables", "_variables")]
    missing = {each.value for each in keys if isinstance(each, ast.Constant)}
    trainer = release.definition(*CLASSES["trainer"])
    for method in _methods(trainer) if trainer else ():
        if method.name == "_inner_training_loop":
            missing -= _bound_names(method.body) | {each.arg for each in method.args.args}
    for name in sorted(missing):
        yield f"the loop has no variable {name}"


def _accepts(function, call):
    if any(isinstance(each, ast.Starred) for each in call.args) or not all(
        each.arg for each in call.keywords
    ):
        return True  # the arguments are forwarded
    spec = function.args
    positional = [each.arg for each in (*spec.posonlyargs, *spec.args)]
    defaults = [Parameter.empty] * (len(positional) - len(spec.defaults)) + spec.defaults
    parameters = [
        Parameter(name, Parameter.POSITIONAL_OR_KEYWORD, default=default)
        for name, default in zip(positional, defaults, strict=True)
        if name != "self"
    ]
    parameters += [Parameter(spec.vararg.arg, Parameter.VAR_POSITIONAL)] if spec.vararg else []
    for each, default in zip(spec.kwonlyargs, spec.kw_defaults, strict=True):
        parameters.append(Parameter(each.arg, Parameter.KEYWORD_ONLY, default=default or Parameter.empty))
    parameters += [Parameter(spec.kwarg.arg, Parameter.VAR_KEYWORD)] if spec.kwarg else []
    try:
        Signature(parameters).bind(*call.args, **{each.arg: each for each in call.keywords})
    except TypeError:
        return False
    return True


def _keywords_read(method):
    """Return each ``name`` for which the method uses ``kwargs["name"]`` or ``arguments["name"]``."""
    lookups = (node for node in ast.walk(method) if isinstance(node, ast.Subscript))
    return {each.slice.value for each in lookups if _last_name(each.value) in ("kwargs", "arguments")}


def _calls(nodes):
    return [node for node in nodes if isinstance(node, ast.Call)]


def _method_calls(nodes):
    return [call for call in _calls(nodes) if _attributes([call.func], {"self", "super"})]


def _methods(definition):
    return [each for each in definition.body if isinstance(each, ast.FunctionDef)]


def _members(definition):
    stored = (node for node in ast.walk(definition) if isinstance(getattr(node, "ctx", None), ast.Store))
    return _bound_names(definition.body) | _attributes(stored, {"self"})


def _attributes(nodes, holders):
    return {
        each.attr for each in nodes if isinstance(each, ast.Attribute) and _last_name(each.value) in holders
    }


def _last_name(node):
    """Return ``b`` for ``b``, ``a.b`` and ``b()``."""
    node = node.func if isinstance(node, ast.Call) else node
    return getattr(node, "id", None) or getattr(node, "attr", None)


def _bound_names(nodes):
    """Return the names that statements define, assign or import, also under ``if`` and ``try``."""
    names = set()
    for node in nodes:
        if isinstance(node, (ast.FunctionDef, ast.ClassDef)):
            names.add(node.name)
        elif isinstance(node, ast.alias):
            names.add(node.asname or node.name)
        elif isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
            names.add(node.id)
        else:
            names |= _bound_names(ast.iter_child_nodes(node))
    return names
