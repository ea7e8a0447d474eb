"""The tested releases of PyTorch and the frameworks. The support matrix is checked against this table."""

from __future__ import annotations

import logging
import os
import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from procguard.containment.causes import reading_script_objects
from procguard.containment.parts import WARNINGS
from procguard.env import LAUNCH_DIRECTORY, TrainerSettings

_log = logging.getLogger(__name__)


class Releases(NamedTuple):
    """The oldest supported minor release of a library, and the newest tested one."""

    title: str
    oldest: str
    oldest_with_replicas: str | None
    """None if replicas do not support the library."""
    newest: str


TESTED = {
    "torch": Releases("PyTorch", oldest="2.6", oldest_with_replicas="2.6", newest="2.16"),
    "transformers": Releases("Transformers", oldest="4.51", oldest_with_replicas="5.3", newest="5.27"),
    "accelerate": Releases("Accelerate", oldest="1.3", oldest_with_replicas="1.3", newest="1.16"),
    "lightning": Releases("Lightning", oldest="2.2", oldest_with_replicas="2.6", newest="2.6"),
    "pytorch_lightning": Releases("PyTorch Lightning", oldest="2.2", oldest_with_replicas=None, newest="2.6"),
    "deepspeed": Releases("DeepSpeed", oldest="0.20", oldest_with_replicas=None, newest="0.20"),
}
"""By the name of the library's package."""

_named: set[str] = set()
"""The packages that this process has already found to be untested."""


def minor_release(version: str) -> tuple[int, ...]:
    return tuple(map(int, re.findall(r"\d+", version)[:2]))


def require_for_replicas(package: str, version: str) -> None:
    """Raise ``ImportError`` if a framework is too old for its adapter, which has the same name."""
    releases = TESTED[package]
    oldest = releases.oldest_with_replicas
    assert oldest is not None
    if minor_release(version) >= minor_release(oldest):
        return
    message = (
        f"procguard.adapters.{package} requires {releases.title} >={oldest}, but {version} is installed. "
        f"In ProcGuard's clone, run: pip install '.[{package}]' '{package}>={oldest}'"
    )
    if releases.oldest != oldest:
        message += f". Without replicas, --auto-prepare supports {releases.title} from {releases.oldest}"
    raise ImportError(message)


@WARNINGS.function()
def warn_of_untested_versions() -> None:
    """Name the imported libraries that are newer than the tested ones, once per job."""
    untested = {}
    for package, releases in TESTED.items():
        with reading_script_objects():
            version = str(getattr(sys.modules.get(package), "__version__", ""))
            if package not in _named and minor_release(version) > minor_release(releases.newest):
                _named.add(package)
                untested[package] = version
    if untested and _claim_line("-".join(untested)):
        _log.warning("%s", _advice(untested))


def _advice(untested: Mapping[str, str]) -> str:
    names = " or ".join(
        f"{TESTED[package].title} {version} (tested up to {TESTED[package].newest})"
        for package, version in untested.items()
    )
    return (
        f"ProcGuard has not been tested with {names}. To check that this script resumes exactly, run it "
        "once with procguard-run --rehearse, on one node and without --replicas"
    )


def _claim_line(topic: str) -> bool:
    """Return whether this process is the job's first rank, and no earlier attempt has printed the line."""
    settings = TrainerSettings.read()
    if settings.group_rank or settings.replica_group_id:
        return False
    # The restart count alone would miss a change of nodes, and an attempt that failed before this point.
    if directory := LAUNCH_DIRECTORY.read(os.environ):
        marker = Path(str(directory), f"{topic}.untested")
        with suppress(OSError):
            is_first = not marker.exists()
            marker.touch()
            return is_first
    return not settings.restart_count
