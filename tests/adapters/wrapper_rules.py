"""Finds the functions that stand in for another library's, and checks that they pass everything on."""

from __future__ import annotations

import ast
import re

FIXED_BY_PYTHON = re.compile(r"__(?!init__|new__|call__)\w+__")
"""The language defines the arguments of these methods, so no library can add one."""


def replacements(tree):
    """Return each function that a module installs or that takes an ``original``, and the name it replaces."""
    functions = [node for node in ast.walk(tree) if isinstance(node, ast.FunctionDef)]
    found = {function: function.name for function in functions if _declares_original(function)}
    for name, installed in _installations(tree):
        value = installed
        while isinstance(value, ast.Call) and _last_name(value.func) in ("partial", "staticmethod"):
            value = value.args[0]
        if isinstance(value, ast.Lambda):
            found[value] = name
        for function in functions:
            if function.name == _last_name(value) and not _is_property(function):
                found[function] = name
    return found


def overrides(tree, module, libraries):
    """Yield the class's name and each method that also exists in a base class from one of ``libraries``."""
    for definition in tree.body:
        if isinstance(definition, ast.ClassDef):
            ancestors = getattr(module, definition.name).__mro__
            bases = [base for base in ancestors if base.__module__.partition(".")[0] in libraries]
            # The library never constructs these classes, so their constructors are their own.
            inherited = {name for base in bases for name in vars(base)} - {"__init__"}
            for method in definition.body:
                if (
                    isinstance(method, ast.FunctionDef)
                    and method.name in inherited
                    and not _is_property(method)
                ):
                    yield definition.name, method


def problem_of(function, name):
    """Return why ``function`` would not survive a new argument or result of ``name``, or None."""
    if FIXED_BY_PYTHON.fullmatch(name):
        return None
    positional = function.args.vararg
    keywords = function.args.kwarg
    if not (positional and keywords):
        return "rejects new arguments"
    nodes = list(ast.walk(function))
    read = {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Load)}
    calls = [node for node in nodes if _calls_original(node, name, keywords.arg)]
    if calls and not ({positional.arg, keywords.arg} <= read and all(map(_unpacked_keywords, calls))):
        return "drops arguments"
    if name not in ("__init__", "initialize"):
        for node in nodes:
            is_unread = isinstance(node, ast.Assign) and getattr(node.targets[0], "id", None) not in {
                None,
                *read,
            }
            if (isinstance(node, ast.Expr) or is_unread) and node.value in calls:
                return "drops the result"
    return None


def _installations(tree):
    """Yield the name and the value of everything that is set on another object."""
    for node in ast.walk(tree):
        match node:
            case ast.Assign([ast.Attribute(owner, name)], value) if not _is_self(owner):
                yield name, value
            case ast.Assign([ast.Subscript(_, ast.Constant(str(name)))], value):
                yield name, value
            case ast.Call(ast.Name("wrap" | "setattr") | ast.Attribute(_, "patch"), [*_, name, value]):
                yield str(getattr(name, "value", "")), value
            case ast.Call(ast.Name("replaced"), [_, entries]):
                for mapping in ast.walk(entries):
                    if isinstance(mapping, ast.Dict):
                        for key, value in zip(mapping.keys, mapping.values, strict=True):
                            yield str(getattr(key, "value", "")), value


def _declares_original(function):
    if any(_last_name(getattr(decorator, "func", None)) == "wraps" for decorator in function.decorator_list):
        return True
    takes_original = re.search(r"\boriginal: (Method|Callable)", ast.unparse(function.args))
    return takes_original and not _is_factory(function)


def _is_factory(function):
    inner = [node.name for node in function.body if isinstance(node, ast.FunctionDef)]
    last = function.body[-1]
    return isinstance(last, ast.Return) and _last_name(last.value) in inner


def _calls_original(node, name, keywords):
    if not isinstance(node, ast.Call):
        return False
    callee = ast.unparse(node.args[0] if _last_name(node.func) == "partial" else node.func)
    return (
        callee.startswith("original") or callee == f"super().{name}" or keywords in _unpacked_keywords(node)
    )


def _unpacked_keywords(call):
    return [ast.unparse(keyword.value) for keyword in call.keywords if keyword.arg is None]


def _is_property(function):
    return any(
        _last_name(node) in ("property", "cached_property", "setter") for node in function.decorator_list
    )


def _is_self(node):
    return isinstance(node, ast.Name) and node.id == "self"


def _last_name(node):
    return getattr(node, "id", None) or getattr(node, "attr", None)
