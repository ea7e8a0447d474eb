"""Sphinx directives that generate the command-line and wire references from the code."""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from functools import partial
from pkgutil import resolve_name
from types import NoneType
from typing import Any, get_args, get_origin, get_type_hints

import click
from docutils import nodes
from sphinx.application import Sphinx
from sphinx.util.docutils import SphinxDirective

from procguard.wire.protocol import KINDS, FromMember

HELP_WIDTH = 88


class CommandHelp(SphinxDirective):
    """``command-help NAME MODULE:OBJECT``, for a click command or a factory of an argparse parser."""

    required_arguments = 2

    def run(self) -> list[nodes.Node]:
        name, path = self.arguments
        command = resolve_name(path)
        if isinstance(command, click.Command):
            return [self._click_section(click.Context(command, info_name=name, terminal_width=HELP_WIDTH))]
        parser = command()
        parser.formatter_class = partial(parser.formatter_class, width=HELP_WIDTH)
        return [self._section(name, parser.format_help())]

    def _click_section(self, context: click.Context) -> nodes.section:
        section = self._section(context.command_path, context.get_help())
        if isinstance(group := context.command, click.Group):
            for name in group.list_commands(context):
                command = group.get_command(context, name)
                assert command is not None
                section += self._click_section(click.Context(command, context, name))
        return section

    def _section(self, title: str, text: str) -> nodes.section:
        return nodes.section(
            "", nodes.title(text=title), nodes.literal_block(text, text), ids=[nodes.make_id(title)]
        )


class WireMessages(SphinxDirective):
    """``wire-messages``: the fields of every message, then the records and enums that they use."""

    def run(self) -> list[nodes.Node]:
        return self.parse_text_to_nodes("\n".join(_wire_tables()))


def _wire_tables() -> Iterator[str]:
    nested: list[Any] = []
    yield "| Kind | Message | Sender | Fields |\n|---|---|---|---|"
    for number, message in KINDS.items():
        sender = "client" if message in get_args(FromMember) else "lighthouse"
        yield f"| {number} | `{message.__name__}` | {sender} | {_contents(message, nested)} |"
    yield "\n| Type | Fields or values |\n|---|---|"
    for kind in nested:  # grows as records refer to further types
        yield f"| `{kind.__name__}` | {_contents(kind, nested)} |"


def _contents(kind: Any, nested: list[Any]) -> str:
    if issubclass(kind, Enum):
        return ", ".join(f"`{member.name}={member.value}`" for member in kind)
    return ", ".join(f"`{name}: {_type_name(hint, nested)}`" for name, hint in get_type_hints(kind).items())


def _type_name(hint: Any, nested: list[Any]) -> str:
    """Format an annotation, and add the records and enums in it to ``nested``."""
    if hint is NoneType:
        return "nil"
    if hint is ...:
        return "..."
    if parts := [_type_name(argument, nested) for argument in get_args(hint)]:
        if get_origin(hint) is dict:
            return f"{{{': '.join(parts)}}}"
        return f"[{', '.join(parts)}]" if get_origin(hint) in (tuple, list) else " or ".join(parts)
    if issubclass(hint, (tuple, Enum)) and hint not in nested:
        nested.append(hint)
    return str(hint.__name__)


def _omit_module_docstring(
    app: Sphinx, what: str, name: str, obj: Any, options: Any, lines: list[str]
) -> None:
    """Module docstrings describe the source layout, which is not part of the API."""
    if what == "module":
        lines.clear()


def setup(app: Sphinx) -> dict[str, bool]:
    app.connect("autodoc-process-docstring", _omit_module_docstring)
    app.add_directive("command-help", CommandHelp)
    app.add_directive("wire-messages", WireMessages)
    return {"parallel_read_safe": True}
