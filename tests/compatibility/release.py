"""Runs the code of earlier releases, which is archived in ``releases/`` so that tests need no Git history.

To record a new release: ``python -m tests.compatibility.release COMMIT``, with all extras and MinIO. Then
make it ``NEWEST``, and keep its predecessor in the tests' lists of releases.
"""

from __future__ import annotations

import lzma
import os
import subprocess
import sys
import tempfile
from pathlib import Path

HERE = Path(__file__).parent
REPOSITORY = HERE.parent.parent
RECORDS = HERE / "releases"
RELEASES = sorted(path.name for path in RECORDS.iterdir())
LEGACY = "b3093b4"
"""The only release whose wire protocol is incompatible with the current code."""
OLDER, PREVIOUS, SECOND_LATEST, LATEST = "25e89d7", "cbe6172f", "ddb7537c", "f66c57f3"
WITH_JOB_KEY = "13b36b59"
"""Follows ``LATEST``. It is the first release that has job keys and observes a trainer without replicas."""
RC1 = "c66d7425"
"""Follows ``WITH_JOB_KEY``."""
NEWEST = "caf52109"
"""Follows ``RC1``, and is one release apart from the current code. CI tests against it."""
RECORDERS = {
    "surface.py": "api.json",
    "write_stored_files.py": "stored",
    "write_jobs.py": "jobs.tar.xz",
    "write_one_world_jobs.py": "one_world.tar.xz",
    "write_program_jobs.py": "programs",
}
NEED_MEMFD_CREATE = ("431dd16e", "8ae80b1f", SECOND_LATEST)
"""Their snapshots call ``os.memfd_create``, which some builds of Python lack, such as conda's."""
MEMFD_CREATE = """
import ctypes, os
os.memfd_create = lambda name: ctypes.CDLL(None).memfd_create(name.encode(), 1)  # 1 is MFD_CLOEXEC
"""


def releases_with(record):
    """Return the releases that have this output of a recorder."""
    return [release for release in RELEASES if (RECORDS / release / record).exists()]


def unpack(release: str, directory: Path) -> Path:
    archive = lzma.decompress((RECORDS / release / "source.tar.xz").read_bytes())
    subprocess.run(["tar", "x", "-C", directory], input=archive, check=True)
    if release in NEED_MEMFD_CREATE and not hasattr(os, "memfd_create"):
        with (directory / "procguard" / "__init__.py").open("a") as file:
            file.write(MEMFD_CREATE)
    return directory


def record(commit: str) -> None:
    target = RECORDS / commit
    target.mkdir(exist_ok=True)
    archive = subprocess.check_output(["git", "archive", commit, "procguard", "examples", "configs"])
    (target / "source.tar.xz").write_bytes(lzma.compress(archive))
    with tempfile.TemporaryDirectory() as directory:
        environment = os.environ | {"PYTHONPATH": str(unpack(commit, Path(directory)))}
        for script, output in RECORDERS.items():
            subprocess.run([sys.executable, HERE / script, target / output], env=environment, check=True)


if __name__ == "__main__":
    record(sys.argv[1])
