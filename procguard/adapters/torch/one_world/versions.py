"""Rejects a version of a framework whose loop cannot be followed, before its first step."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from operator import attrgetter
from typing import Any

from procguard.adapters.tested_versions import TESTED, minor_release
from procguard.errors import UsageError


@dataclass(frozen=True)
class Versions:
    """The minor releases that are known to work. A later one is accepted if it has the same hooks."""

    oldest: str
    newest: str

    @classmethod
    def of(cls, package: str) -> Versions:
        return cls(TESTED[package].oldest, TESTED[package].newest)

    def require(self, package: Any, trainer: Any, hooks: Iterable[str]) -> None:
        """Raise ``UsageError`` if the package is too old, or if the trainer lacks a hook.

        ``hooks`` are paths of attributes, beginning at ``trainer``.
        """
        if minor_release(package.__version__) < minor_release(self.oldest):
            raise self.error(package, "it is too old")
        if missing := [f"Trainer.{path}" for path in hooks if not _has(trainer, path)]:
            raise self.error(package, f"it lacks {', '.join(missing)}")

    def error(self, package: Any, reason: str) -> UsageError:
        name = package.__name__.partition(".")[0]
        major, minor = minor_release(self.newest)
        return UsageError(
            f"--auto-prepare cannot resume a job with {name} {package.__version__}, because {reason}. "
            f"Versions {self.oldest} to {self.newest} work: run "
            f"pip install '{name}>={self.oldest},<{major}.{minor + 1}', or remove --auto-prepare"
        )


def _has(owner: Any, path: str) -> bool:
    try:
        attrgetter(path)(owner)
    except AttributeError:
        return False
    return True
