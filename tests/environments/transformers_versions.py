"""Checks the names that both Transformers adapters use against every minor release in the declared range.

Run ``python -m tests.environments.transformers_versions``. It downloads the last patch release of each minor
release with pip, installs nothing, and exits with 1 if a release lacks a name or rejects a call.
"""

from __future__ import annotations

import gc
import re
import subprocess
import sys
import tempfile
import zipfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from packaging.specifiers import SpecifierSet
from packaging.version import Version

from tests.environments.transformers_names import Adapter, Release, problems

REPOSITORY = Path(__file__).resolve().parents[2]
DOWNLOADS_MAX = 4
PIP_TIMEOUT_S = 300


def adapters() -> dict[str, tuple[Adapter, SpecifierSet]]:
    """Return each adapter, and the releases that it must fit."""
    package = REPOSITORY / "procguard/adapters"
    one_world = package / "torch/one_world"
    shared = [one_world / name for name in ("transformers.py", "transformers_loop.py")]
    files = {
        "replicas": (sorted((package / "transformers").rglob("*.py")), declared_range("replicas")),
        "one world, single function": ([*shared, one_world / "transformers_single.py"], SpecifierSet("<5.3")),
        "one world, split loop": ([*shared, one_world / "transformers_split.py"], SpecifierSet(">=5.3")),
    }
    return {
        mode: (Adapter(each.read_text(encoding="utf-8") for each in own), versions)
        for mode, (own, versions) in files.items()
    }


def declared_range(group: str = "transformers") -> SpecifierSet:
    project = (REPOSITORY / "pyproject.toml").read_text(encoding="utf-8")
    (specifiers,) = re.findall(rf'^{group} = .*"transformers([<>=][^"]+)"', project, re.MULTILINE)
    return SpecifierSet(specifiers)


def last_patch_releases(available: list[str], declared: SpecifierSet) -> list[str]:
    versions = sorted(declared.filter(map(Version, available), prereleases=False))
    return [str(each) for each in {version.release[:2]: version for version in versions}.values()]


def pip(*arguments: str) -> str:
    command = [sys.executable, "-m", "pip", "--disable-pip-version-check", *arguments]
    run = subprocess.run(command, capture_output=True, text=True, check=False, timeout=PIP_TIMEOUT_S)
    if run.returncode:
        sys.exit(f"pip {' '.join(arguments)} failed:\n{run.stderr}")
    return run.stdout


def download(directory: Path, version: str) -> Path:
    options = [
        "--no-deps",
        "--only-binary=:all:",
        "--ignore-requires-python",
        f"--dest={directory / version}",
    ]
    pip("download", *options, f"transformers=={version}")
    (wheel,) = (directory / version).iterdir()
    return wheel


def read_module(wheel: zipfile.ZipFile, module: str) -> bytes:
    path = module.replace(".", "/")
    names = {f"{path}.py", f"{path}/__init__.py"}.intersection(wheel.namelist())
    return wheel.read(names.pop()) if names else b""


def main() -> int:
    listing = pip("index", "versions", "--ignore-requires-python", "transformers")
    (available,) = re.findall(r"^Available versions: (.+)$", listing, re.MULTILINE)
    versions = last_patch_releases(available.split(", "), declared := declared_range())
    if not versions:
        sys.exit(f"the package index has no release of transformers{declared}")
    with tempfile.TemporaryDirectory() as directory, ExitStack() as stack:
        with ThreadPoolExecutor(DOWNLOADS_MAX) as pool:
            paths = list(pool.map(partial(download, Path(directory)), versions))
        releases = {
            version: Release(partial(read_module, stack.enter_context(zipfile.ZipFile(path))))
            for version, path in zip(versions, paths, strict=True)
        }
        found = {
            mode: problems(adapter, {version: releases[version] for version in own.filter(versions)})
            for mode, (adapter, own) in adapters().items()
        }
    for mode, by_version in found.items():
        for version, lines in by_version.items():
            print(f"Transformers {version}, {mode}: {'; '.join(lines) or 'ok'}")
    return int(any(lines for by_version in found.values() for lines in by_version.values()))


if __name__ == "__main__":
    gc.disable()  # collections would repeatedly scan the syntax trees, which all stay in use
    sys.exit(main())
