"""A strict YAML reader that tracks the line number of each key.

Unlike plain PyYAML, it rejects duplicate keys and non-string keys, such as ``on``, which YAML parses as a
boolean. Any input produces a mapping or a ``ConfigError``, in time and memory bounded by the file's size.
"""

from __future__ import annotations

from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary

import yaml

from procguard.config.encoding import EncodingError, decode_text
from procguard.config.problems import KeyPath, short_repr
from procguard.errors import ConfigError

FILE_BYTES_MAX = 1 << 20
PYTHON_PARSER_CHARACTERS_MAX = 32 << 10
"""Longer files are parsed with libyaml, which is much faster but has less specific error messages."""
ITEMS_COUNT_MAX = 20_000
"""The maximum number of entries per list or mapping: twice the longest list that the schema allows."""
MERGED_COUNT_MAX = 100_000
"""The limit on keys added through merge keys (``<<``), which prevents memory exhaustion."""
_MERGE = "tag:yaml.org,2002:merge"
_HINTS = {
    r"found character '\t'": "use spaces instead of tabs",
    "found character": "put the value in quotes",
    "mapping values are not allowed here": ("quote values that contain ': ', or check the indentation"),
    "expected <block end>, but found": ("check the indentation, or quote the entire value"),
}
"""Maps the start of a PyYAML error message to a suggested fix. The first match wins."""


class YamlFile(NamedTuple):
    """A parsed file. ``root`` is PyYAML's node tree, which provides the line numbers."""

    path: Path
    content: dict[str, object]
    root: yaml.Node | None

    def locate(self, path: KeyPath) -> str:
        """Return ``FILE, line N`` for the key or item at ``path``, or for its nearest existing parent.

        Lines are not precomputed, because YAML aliases can make the number of paths exponential.
        """
        node = self.root
        line = None if self.root is None else self.root.start_mark.line
        for part in path:
            found = _find_child(node, part)
            if found is None:
                break
            mark, node = found
            line = mark.line
        return str(self.path) if line is None else f"{self.path}, line {line + 1}"

    def source_text(self, path: KeyPath) -> str:
        """Return the source text of the scalar at ``path``, such as ``0.10`` instead of ``0.1``."""
        node = self.root
        for part in path:
            found = _find_child(node, part)
            assert found is not None, path
            _, node = found
        assert isinstance(node, yaml.ScalarNode)
        return str(node.value)


_key_indexes: WeakKeyDictionary[yaml.Node, dict[str | int, int]] = WeakKeyDictionary()
"""A cache of each key's position, by mapping node. It avoids quadratic time if many keys have errors."""


def _find_child(node: yaml.Node | None, part: str | int) -> tuple[yaml.Mark, yaml.Node] | None:
    """Return the position and value of a key or item in ``node``, or None if it is absent."""
    if isinstance(node, yaml.MappingNode):
        if node not in _key_indexes:
            _key_indexes[node] = {
                key.value: index for index, (key, _) in enumerate(node.value) if key.id == "scalar"
            }
        if (index := _key_indexes[node].get(part)) is not None:
            key, value = node.value[index]
            return key.start_mark, value
    if isinstance(node, yaml.SequenceNode) and isinstance(part, int) and part < len(node.value):
        return node.value[part].start_mark, node.value[part]
    return None


class _StrictLoader(yaml.SafeLoader):
    """A loader that requires unique string keys and limits the expansion of merge keys (``<<``)."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._merged_count = 0
        self._merging: set[int] = set()

    def compose_node(self, parent: yaml.Node | None, index: Any) -> Any:
        """Called by PyYAML for each node. Rejects an oversized collection without parsing the rest."""
        if parent is not None and len(parent.value) >= ITEMS_COUNT_MAX:
            raise _error_at(
                parent, f"more than {ITEMS_COUNT_MAX} entries; check that this is a configuration file"
            )
        return super().compose_node(parent, index)

    def flatten_mapping(self, node: yaml.MappingNode) -> None:
        """Called by PyYAML for each mapping. Validates the keys and resolves ``<<``."""
        seen: set[str] = set()
        merges = [(key, value) for key, value in node.value if key.tag == _MERGE]
        own = [(key, value) for key, value in node.value if key.tag != _MERGE]
        for key, _ in own:
            if key.tag != "tag:yaml.org,2002:str":
                written = short_repr(key.value) if isinstance(key, yaml.ScalarNode) else f"of type {key.id}"
                raise _error_at(key, f"the key {written} is not a string; put it in quotes")
            if key.value in seen:
                raise _error_at(key, f"the key {key.value} is already set; remove the duplicate")
            seen.add(key.value)
        if merges:
            node.value = [*own, *self._merged_pairs(node, merges, seen)]

    def _merged_pairs(
        self, node: yaml.MappingNode, merges: list[tuple[yaml.Node, yaml.Node]], seen: set[str]
    ) -> list[tuple[yaml.Node, yaml.Node]]:
        """Return the pairs that ``<<`` adds to ``node``. Keys in ``seen`` take precedence."""
        self._merging.add(id(node))
        pairs = []
        for key, value in merges:
            for source in value.value if isinstance(value, yaml.SequenceNode) else [value]:
                if not isinstance(source, yaml.MappingNode) or id(source) in self._merging:
                    raise _error_at(key, "<< requires a mapping or a list of mappings, such as <<: *common")
                self.flatten_mapping(source)
                new = [(name, child) for name, child in source.value if name.value not in seen]
                seen.update(name.value for name, _ in new)
                pairs += new
                self._merged_count += len(new)
                if self._merged_count > MERGED_COUNT_MAX:
                    raise _error_at(key, f"merge keys expand to more than {MERGED_COUNT_MAX} keys")
        self._merging.remove(id(node))
        return pairs


class _LibyamlLoader(_StrictLoader):
    """Uses libyaml only for parsing, because libyaml's node builder overflows the C stack on deep nesting."""

    def __init__(self, text: str) -> None:
        super().__init__(text)
        self._parser: Any = yaml.CBaseLoader(text)

    def check_event(self, *choices: Any) -> Any:
        return self._parser.check_event(*choices)

    def peek_event(self) -> Any:
        return self._parser.peek_event()

    def get_event(self) -> Any:
        return self._parser.get_event()


def _error_at(node: yaml.Node, problem: str) -> yaml.MarkedYAMLError:
    return yaml.MarkedYAMLError(problem=problem, problem_mark=node.start_mark)


def _with_hint(problem: str) -> str:
    hints = (hint for beginning, hint in _HINTS.items() if problem.startswith(beginning))
    return "; ".join([problem, *islice(hints, 1)])


def read_yaml(path: Path, hint: str) -> YamlFile:
    """Read a YAML mapping. An empty file gives an empty mapping.

    Args:
        hint: Advice to append to the error message if the file cannot be opened or read.

    Raises:
        ConfigError: The file is unreadable or is not a valid mapping.
    """
    try:
        text = decode_text(_read_bounded(path, hint))
    except EncodingError as error:
        raise ConfigError(f"{path}, line {error.line}: {error}") from None
    use_libyaml = yaml.__with_libyaml__ and len(text) > PYTHON_PARSER_CHARACTERS_MAX
    try:
        loader = _LibyamlLoader(text) if use_libyaml else _StrictLoader(text)
        try:
            root = loader.get_single_node()
            content = None if root is None else loader.construct_document(root)
        finally:
            loader.dispose()
    except yaml.MarkedYAMLError as error:
        line = f", line {error.problem_mark.line + 1}" if error.problem_mark else ""
        raise ConfigError(f"{path}{line}: {_with_hint(str(error.problem))}") from None
    except yaml.reader.ReaderError as error:
        number = text.count("\n", 0, error.position) + 1
        raise ConfigError(
            f"{path}, line {number}: invalid character U+{error.character:04X}; remove it"
        ) from None
    except (yaml.YAMLError, ValueError, LookupError, AttributeError) as error:
        # PyYAML raises built-in exceptions for a value that does not match its tag, such as "!!int x".
        raise ConfigError(f"{path}: invalid YAML: {' '.join(str(error).split())}") from None
    except RecursionError:
        raise ConfigError(f"{path}: nested too deeply for a configuration") from None
    if root is None or content is None:
        return YamlFile(path, {}, None)
    if not isinstance(content, dict):
        raise ConfigError(f"{path}: expected a mapping (key: value), got {short_repr(content)}")
    return YamlFile(path, content, root)


def _read_bounded(path: Path, hint: str) -> bytes:
    try:
        with path.open("rb") as file:
            text = file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise ConfigError(f"{path}: cannot be read ({error.strerror}); {hint}") from None
    if len(text) > FILE_BYTES_MAX:
        raise ConfigError(
            f"{path}: is larger than {FILE_BYTES_MAX} bytes; check that it is a configuration file"
        )
    return text
