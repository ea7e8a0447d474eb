"""Finds the user's source files of which a restart has loaded another version.

Workers log a checksum of each source file that they load. ``ProtectionWatch`` polls this module, and warns if
a file's checksum differs between two attempts.
"""

from __future__ import annotations

import json
from contextlib import suppress
from pathlib import Path

from procguard.hook.sources import FILE_NAME
from procguard.system.text import join_names, printable


class EditedSources:
    """Follows the log that ``procguard.hook.sources`` writes."""

    def __init__(self, hook_directory: Path | None) -> None:
        self._directory = hook_directory
        self._offset = 0
        self._versions: dict[str, tuple[str, int]] = {}
        """The attempt and the checksum of each file's latest entry, by path."""
        self.edited: set[str] = set()

    def take_warning(self) -> str:
        """Return a sentence that names all edited files, or an empty string if there is no new edit."""
        has_new_edit = False
        for path, attempt, checksum in self.new_entries():
            earlier_attempt, earlier_checksum = self._versions.get(path, (attempt, checksum))
            self._versions[path] = attempt, checksum
            if attempt != earlier_attempt and checksum != earlier_checksum:
                self.edited.add(path)
                has_new_edit = True
        if not has_new_edit:
            return ""
        names = printable(join_names(sorted(self.edited)))
        return f"A restart has switched to code that was edited since the launch: {names}."

    def new_entries(self) -> list[tuple[str, str, int]]:
        """Read the complete lines that the log has gained. Each has a path, an attempt and a checksum."""
        entries: list[tuple[str, str, int]] = []
        if self._directory is None:
            return entries
        with suppress(OSError, ValueError), (self._directory / FILE_NAME).open("rb") as log:
            log.seek(self._offset)
            while (line := log.readline()).endswith(b"\n"):
                self._offset = log.tell()
                path, attempt, checksum = json.loads(line)
                entries.append((path, attempt, checksum))
        return entries
