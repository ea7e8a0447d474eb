"""Two threads may be the first to decode a type."""

from __future__ import annotations

import ast
import threading
from pathlib import Path

import msgspec

import procguard
from procguard.system.decoding import resolved

events = []
second = threading.Thread(target=lambda: events.append(decode()))


def annotation_that_starts_the_second_thread():
    if second.ident is None:
        second.start()
        second.join(0.2)
        events.append("resolved")
    return int


class Inner(msgspec.Struct):
    value: annotation_that_starts_the_second_thread()


class Outer(msgspec.Struct):
    items: list[Inner]


def decode():
    return msgspec.json.decode(b'{"items": [{"value": 1}]}', type=resolved(Outer))


def test_a_second_thread_waits_until_the_type_is_resolved():
    first = decode()
    second.join()
    assert events == ["resolved", first] and first == Outer([Inner(1)])


def test_every_call_that_decodes_json_into_a_type_resolves_it_first():
    calls = [
        ast.unparse(node)
        for path in Path(procguard.__file__).parent.rglob("*.py")
        if "msgspec" in (source := path.read_text())
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call)
        and ast.unparse(node.func).endswith(("json.decode", "msgspec.convert"))
        and len(node.args + node.keywords) > 1
    ]
    assert calls and [call for call in calls if "resolved(" not in call] == []
