"""A key directory for tests, as ``procguard keys new`` creates it."""

from __future__ import annotations

from pathlib import Path

from procguard.transport.zmq.key_files import (
    ROLE_DIRECTORIES,
    SUFFIX,
    make_directory,
    read_member,
    read_server,
)
from procguard.transport.zmq.keys import MEMBER, OPERATOR, MemberKeys, ServerKeys


class Keys:
    """Keys for the operator ``op`` and for members (by default ``a`` and ``b``)."""

    def __init__(self, directory: Path, members: tuple[str, ...] = ("a", "b")) -> None:
        self.directory = directory
        make_directory(directory, members, ["op"])

    def path(self, name: str, role: str = MEMBER) -> Path:
        return self.directory / ROLE_DIRECTORIES[role] / f"{name}{SUFFIX}"

    @property
    def server(self) -> ServerKeys:
        return read_server(self.directory)

    def member(self, name: str = "a") -> MemberKeys:
        return read_member(self.path(name))

    @property
    def operator(self) -> MemberKeys:
        return read_member(self.path("op", OPERATOR))

    def secrets(self) -> set[str]:
        """Return the secrets of all key files in the directory."""
        texts = [path.read_text() for path in self.directory.rglob(f"*{SUFFIX}")]
        lines = [line.split() for text in texts for line in text.splitlines()]
        return {words[1] for words in lines if words[0] == "secret"}
