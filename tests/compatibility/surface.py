"""Describes ProcGuard's public API as strings ("facts"), such as ``f(b=1)`` for a default argument.

Later releases must keep every fact of earlier ones. Objects are inspected at run time, because lazy exports
and import aliases are invisible in the source. As a script, this writes the facts of the release on
``PYTHONPATH``.
"""

from __future__ import annotations

import enum
import inspect
import json
import re
import sys
from contextlib import suppress
from datetime import timedelta
from importlib import import_module
from pathlib import Path
from unittest.mock import Mock

import click

import procguard

PACKAGE = Path(procguard.__file__).parent
PAGE = Path(__file__).parents[2] / "docs/reference/public-modules.md"
INTERNAL = {"Size", "book_of", "with_book", "with_workers", "optional_fields"}
"""Names in public modules without ``__all__`` that are implementation details, not public API."""
COMMANDS = {
    "main": "procguard",
    "lighthouse.cli": "procguard-lighthouse",
    "remote_agent.cli": "procguard-worker",
    "guard.remote_agent.cli": "procguard-worker",
}
"""By module, of which each release has some."""


def public_modules():
    """Return the names in the first column of the table in ``PAGE``."""
    rows = [line for line in PAGE.read_text(encoding="utf-8").splitlines() if line.startswith("|")]
    return sorted(name for row in rows for name in re.findall(r"`(.+?)`", row.split("|")[1]))


def has_module(name):
    return (PACKAGE / f"{name.replace('.', '/')}.py").exists()


def is_own(value):
    return (getattr(value, "__module__", None) or "").startswith("procguard")


def signature_facts(name, function):
    try:
        parameters = inspect.signature(function).parameters.values()
    except ValueError:  # inherited from a built-in type
        return
    required = 0
    for position, parameter in enumerate(parameters):
        kind, default = parameter.kind, parameter.default
        if kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            yield f"{name}({'*' if kind is parameter.VAR_POSITIONAL else '**'})"
            continue
        required += default is parameter.empty
        if parameter.name == "self":
            continue
        yield f"{name}({parameter.name})"
        if kind is not parameter.KEYWORD_ONLY:
            yield f"{name}({parameter.name}@{position})"
        if default is not parameter.empty:
            is_literal = isinstance(default, (bool, int, float, str, timedelta, enum.Enum, type(None)))
            yield f"{name}({parameter.name}={repr(default) if is_literal else '...'})"
    yield f"{name} requires {required}"


def object_facts(name, value):
    yield name
    if isinstance(value, enum.EnumMeta):
        for member in value:
            yield f"{name}.{member.name}={member.value!r}"
    elif isinstance(value, int) and name.isupper():
        yield f"{name}={value}"
    elif inspect.isfunction(value):
        yield from signature_facts(name, value)
    elif inspect.isclass(value) and is_own(value):
        yield from signature_facts(name, value)
        yield from class_facts(name, value)


def constructor_of(cls):
    """Dynamo wraps that of ``Module`` once any test in the process has compiled something."""
    if str(getattr(cls.__init__, "__module__", "")).startswith("torch._dynamo"):
        return inspect.getclosurevars(cls.__init__).nonlocals["init"]
    return cls.__init__


def class_facts(name, cls):
    if issubclass(cls, Exception):
        yield from (f"{name} extends {base.__name__}" for base in cls.__mro__[1:-3])
    members = set()
    for base in filter(is_own, cls.__mro__):
        members |= {*vars(base), *vars(base).get("__annotations__", ())}
        with suppress(OSError, TypeError):  # a generated constructor has no source
            source = re.sub(r"(?m)^\s*#.*", "", inspect.getsource(constructor_of(base)))
            members.update(re.findall(r"self\.(\w+)(?:: [^=\n]+)? = ", source))
    for member in sorted(members):
        if not member.startswith(("_", "model_")) or member in ("__enter__", "__iter__", "__len__"):
            yield f"{name}.{member}"
            if callable(method := getattr(cls, member, None)) and inspect.isroutine(method):
                yield from signature_facts(f"{name}.{member}", method)


def module_facts(module, names):
    return [
        fact for name in names if hasattr(module, name) for fact in object_facts(name, getattr(module, name))
    ]


def command_facts(name, command):
    yield name
    for parameter in command.params:
        flags = parameter.opts + parameter.secondary_opts
        yield from (f"{name} {flag}" for flag in flags)
        yield from (f"{name} {flags[0]}={choice}" for choice in getattr(parameter.type, "choices", ()))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for child in command.list_commands(context):
            yield from command_facts(f"{name} {child}", command.get_command(context, child))


def cli_facts():
    for module, name in COMMANDS.items():
        if has_module(module):
            yield from command_facts(name, import_module(f"procguard.{module}").main)
    if has_module("agent.command_line.options"):
        from procguard.agent.command_line.options import parser

        yield from (f"procguard-run {flag}" for action in parser()._actions for flag in action.option_strings)


def http_facts():
    if not has_module("web.server"):
        return
    from procguard.guard.config.schema import WebConfig
    from procguard.web.server import WebServer

    app = WebServer(WebConfig(), Mock(), Mock()).app
    for path, methods in app.openapi()["paths"].items():
        for method, operation in methods.items():
            yield f"{method.upper()} {path}"
            yield from (f"{method.upper()} {path} {each['name']}" for each in operation.get("parameters", ()))
    for name, schema in app.openapi()["components"]["schemas"].items():
        yield from (f"{name}.{field}" for field in schema.get("properties", ()))


def broken_facts(released, current):
    """Return the facts that no longer hold. Additions and fewer required arguments are compatible."""
    current = set(current)
    required = dict(fact.split(" requires ") for fact in current if " requires " in fact)

    def holds(fact):
        name, _, count = fact.partition(" requires ")
        return int(required[name]) <= int(count) if count and name in required else fact in current

    return [fact for fact in released if not holds(fact)]


def public_names(module):
    if hasattr(module, "__all__"):
        return module.__all__
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_")
        and name not in INTERNAL
        and (
            (callable(value) and value.__module__ == module.__name__)
            or (module.__name__.endswith("exit_codes") and isinstance(value, int))
        )
    ]


def snapshot():
    """Return the facts by section and name. Facts about one name share a line in the JSON file."""
    sections = {"cli": {}, "http": {}}
    for section, facts, subject in (
        ("cli", cli_facts(), r"[^=]+?(?= -|$)"),
        ("http", http_facts(), r"\w+( \S+)?"),
    ):
        for fact in facts:
            sections[section].setdefault(re.match(subject, fact)[0], []).append(fact)
    for name in public_modules():
        module = import_module(name)
        sections[name] = {each: module_facts(module, [each]) for each in public_names(module)}
    return sections


if __name__ == "__main__":
    text = json.dumps(snapshot()).replace('"], "', '"],\n  "').replace(']}, "', ']},\n"')
    Path(sys.argv[1]).write_text(text + "\n")
