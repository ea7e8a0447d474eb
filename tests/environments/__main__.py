"""Installs the built wheel in environments that differ from a developer's, and runs training jobs there.

``oldest`` is Python 3.10 with every dependency at its lower bound for jobs with replicas. ``one-world`` has
the still older frameworks that work without replicas. ``newest`` is the newest Python with the core alone.
All use conda-forge's builds, and a user who cannot write to the installation runs the jobs.
Other arguments go to pytest. This module needs only the standard library.

Without ``micromamba``, all environments use the current Python, unless ``CI`` is set, which makes that an
error. To select tests, run ``python -m tests.environments --only oldest -k lightning``. torchft needs a newer
PyTorch, so ``make test-py311`` tests its lower bound.
"""

from __future__ import annotations

import argparse
import os
import pwd
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

REPOSITORY = Path(__file__).resolve().parent.parent.parent
TEST_TOOLS = ["pytest", "pytest-xdist", "hypothesis", "msgpack"]
CONDA_PYTHON = {"oldest": "python=3.10", "one-world": "python=3.10", "newest": "python"}
EXTRAS = {
    "oldest": ["demo", "web", "torch", "lightning", "transformers", "accelerate"],
    "one-world": ["torch", "lightning", "transformers"],
    "newest": ["demo"],
}
PINS = {"oldest": [], "one-world": ["--without-replicas"]}
"""The options of ``.ci/oldest.py``, for the environments that are pinned."""
UNDECLARED = {"one-world": ["setuptools<80"]}
"""Lightning 2.2 imports ``pkg_resources``, but does not depend on a package that has it."""
TESTS = {
    "oldest": [
        "tests/environments/training.py",
        "tests/environments/core.py",
        "tests/adapters/torch/test_internals.py",
    ],
    "one-world": [
        "tests/environments/one_world.py",
        "tests/adapters/torch/one_world/test_edits.py",
        "tests/adapters/torch/one_world/test_manager.py",
    ],
    "newest": ["tests/environments/core.py", "tests/wire", "tests/config"],
}
IMPORTS = {
    "oldest": "torch._dynamo, procguard.adapters.lightning, procguard.adapters.transformers",
    "one-world": "torch._dynamo, lightning, pytorch_lightning, transformers.trainer",
    "newest": "procguard",
}
"""Compiled before the tests, whose processes would otherwise all do that concurrently."""


def run(*command, **options):
    return subprocess.run([str(word) for word in command], check=True, **options)


def copy_repository(target):
    """Copy what a fresh clone would contain if all changes were committed."""
    listing = ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in filter(None, subprocess.check_output(listing, cwd=REPOSITORY, text=True).split("\0")):
        if (REPOSITORY / name).is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(REPOSITORY / name, target / name)


def create_python(prefix):
    if shutil.which("micromamba"):
        channel = "--override-channels", "--channel=conda-forge"
        run(
            "micromamba",
            "create",
            "--quiet",
            "--yes",
            "--prefix",
            prefix,
            *channel,
            CONDA_PYTHON[prefix.name],
        )
    else:
        run(sys.executable, "-m", "venv", "--without-pip", prefix)


def install(directory, names):
    """Create ``clone`` and the named environments in ``directory``."""
    tools, source = directory / "tools", directory / "source"
    pins = {name: directory / f"pins-{name}.txt" for name in PINS}
    copy_repository(directory / "clone")
    shutil.copytree(directory / "clone", source)
    run(sys.executable, "-m", "venv", tools)
    run(tools / "bin/pip", "install", "--quiet", "--disable-pip-version-check", "uv", "tomli")
    for name, path in pins.items():
        with path.open("w") as file:
            run(tools / "bin/python", ".ci/oldest.py", *PINS[name], *EXTRAS[name], cwd=source, stdout=file)
    uv = tools / "bin/uv", "--quiet"
    run(*uv, "build", "--wheel", "--python", tools, "--build-constraint", pins["oldest"], source)
    (wheel,) = source.glob("dist/*.whl")

    with ThreadPoolExecutor() as pool:
        installations = []
        for name in names:
            create_python(directory / name)
            bounds = ["--constraint", pins[name]] if name in pins else []
            packages = f"{wheel}[{','.join(EXTRAS[name])}]", *TEST_TOOLS, *UNDECLARED.get(name, ())
            python = directory / name / "bin/python"
            installations.append(
                pool.submit(run, *uv, "pip", "install", "--python", python, *bounds, *packages)
            )
        for installation in installations:
            installation.result()


def set_writable(prefix, writable):
    """Change only directories, because the files are hard links into the package managers' caches."""
    for parent, _, _ in os.walk(prefix):
        os.chmod(parent, 0o755 if writable else 0o555)


def passes(directory, name, pytest_arguments):
    """Run an environment's tests, as ``nobody`` if this process is root."""
    prefix, home = directory / name, directory / f"home-{name}"
    home.mkdir(exist_ok=True)
    identity = {}
    if os.geteuid() == 0:
        user = pwd.getpwnam("nobody")
        os.chown(home, user.pw_uid, user.pw_gid)
        identity = {"user": user.pw_uid, "group": user.pw_gid, "extra_groups": []}
    environ = {
        "HOME": str(home),
        "PATH": f"{prefix / 'bin'}:{os.defpath}",
        "LANG": "C.UTF-8",
        # Otherwise every process would compile PyTorch again, since it cannot cache in the installation.
        "PYTHONPYCACHEPREFIX": str(home / "bytecode"),
        "HYPOTHESIS_STORAGE_DIRECTORY": str(home / "hypothesis"),
    }
    python = prefix / "bin/python"
    print(f"{name}: {run(python, '-VV', capture_output=True, text=True).stdout.strip()}", flush=True)
    options = (
        "-q",
        "--tier=all",
        "-n2",
        "--dist=worksteal",
        "-pno:cacheprovider",
        f"--basetemp={home / 'tests'}",
    )
    command = [python, "-m", "pytest", *options, *TESTS[name], *pytest_arguments]
    set_writable(prefix, False)
    try:
        for words in ([python, "-c", f"import {IMPORTS[name]}"], command):
            ran = subprocess.run(words, cwd=directory / "clone", env=environ, check=False, **identity)
    finally:
        set_writable(prefix, True)
    return ran.returncode == 0


def main():
    parser = argparse.ArgumentParser(
        prog="python -m tests.environments", description=__doc__, allow_abbrev=False
    )
    parser.add_argument("--only", choices=list(TESTS), help="use only this environment")
    options, pytest_arguments = parser.parse_known_args()
    names = [options.only] if options.only else list(TESTS)
    if not shutil.which("micromamba"):
        if os.environ.get("CI"):
            return "micromamba is not installed, and CI must test conda-forge's Python. Put it on PATH."
        print(f"Skipping conda-forge's Python, because micromamba is not installed. Using {sys.executable}.")

    os.umask(0o022)
    # Not in the clone, which another user may be unable to reach.
    with tempfile.TemporaryDirectory(prefix="pg-env-") as temporary:
        directory, start = Path(temporary), time.monotonic()
        directory.chmod(0o755)
        try:
            install(directory, names)
        except subprocess.CalledProcessError as error:
            return f"Cannot set up the environments: {error}"
        print(f"Installed in {time.monotonic() - start:.0f} s", flush=True)
        failed = [name for name in names if not passes(directory, name, pytest_arguments)]
    return f"Failed environments: {', '.join(failed)}" if failed else 0


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(128 + number))
    sys.exit(main())
