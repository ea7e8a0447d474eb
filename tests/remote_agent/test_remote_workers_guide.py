"""The commands and startup scripts that docs/guides/guard.md describes.

The guard is ProcGuard's process supervisor. The agent (``procguard-worker``) runs one worker on behalf of a
guard, and connects to it over HTTP. The ``clone`` fixture is a temporary copy of the repository's scripts and
config files.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest

from procguard.process.exits import WorkerState
from tests.guard.processes import MARK, kill, lives, pids_with_mark
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, until

PAGE = REPOSITORY / "docs" / "guides" / "guard.md"
TRAIN = """
import os, sys, time
print("epochs", *sys.argv[1:], os.environ.get("COLOR", ""), os.getcwd(), flush=True)
time.sleep(1000)
"""

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(shutil.which("curl") is None, reason="the page uses curl: apt install curl"),
]


class Clone:
    """A copy of the scripts and configuration files, changed to use a free port."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.background: list[subprocess.Popen[bytes]] = []
        self.port = reserve_ports()
        for name in ("start_manager.sh", "start_worker.sh", "scripts", "configs"):
            copy = shutil.copytree if (REPOSITORY / name).is_dir() else shutil.copy
            copy(REPOSITORY / name, directory / name)
        (directory / ".venv").symlink_to(sys.prefix)
        (directory / "train.py").write_text(TRAIN)
        config = directory / "configs" / "manager.yaml"
        config.write_text(self.with_port(config.read_text()))
        self.environ = {
            **os.environ,
            MARK: str(directory),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(REPOSITORY),
        }

    def with_port(self, text: str) -> str:
        return re.sub(r"\b5000\b", str(self.port), text)

    def shell(self, line: str, **variables: str) -> str:
        """Run a shell command that must succeed, and return its stdout."""
        done = subprocess.run(
            ["sh", "-c", self.with_port(line)], cwd=self.directory, env={**self.environ, **variables},
            capture_output=True, text=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start_background(self, line: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a long-running shell command in the background."""
        with (self.directory / "output").open("ab") as output:
            background = subprocess.Popen(
                ["sh", "-c", f"exec {self.with_port(line)}"], cwd=self.directory,
                env={**self.environ, **variables},
                stdin=subprocess.DEVNULL, stdout=output, stderr=output,
            )  # fmt: skip
        self.background.append(background)
        return background

    def close(self) -> None:
        """Stop the remote agents and then the guards gracefully."""
        for background in self.background:
            background.send_signal(signal.SIGTERM)
            assert background.wait(DEADLINE_S) in (0, 2), (self.directory / "output").read_text()
        for pid in pids_with_mark(str(self.directory)):
            os.kill(pid, signal.SIGTERM)
        until(lambda: not pids_with_mark(str(self.directory)), "all processes exit")

    def start_manager(self, line: str, **variables: str) -> None:
        """Run a command that starts the guard as a daemon."""
        assert re.search(r"\(pid \d+\)", self.shell(line, **variables))

    def pid_of(self, worker_id: str) -> int | None:
        """Return the PID that the guard reports, or None if the worker is not running."""
        found = json.loads(self.shell("curl -s localhost:5000/api/remote-workers"))["workers"]
        states = {each["worker_id"]: each["worker"] for each in found}
        worker = states.get(worker_id)
        return worker["pid"] if worker and worker["state"] == WorkerState.RUNNING.value else None


@pytest.fixture
def clone(tmp_path: Path) -> Iterator[Clone]:
    made = Clone(tmp_path)
    try:
        yield made
        made.close()
    finally:
        for pid in pids_with_mark(str(tmp_path)):
            kill(pid)


def commands_by_section(page: str) -> dict[str, list[str]]:
    """Return the shell commands of each section, in order."""
    sections = dict(re.findall(r"^###? (.*?)\n(.*?)(?=^###? |\Z)", page, re.DOTALL | re.MULTILINE))
    return {
        title: [
            line for block in re.findall(r"```bash\n(.*?)```", text, re.DOTALL) for line in block.splitlines()
        ]
        for title, text in sections.items()
    }


@pytest.mark.core
def test_startup_script_checks_for_every_runtime_dependency_in_pyproject_toml() -> None:
    """If ``scripts/find_python.sh`` omitted a dependency, it would accept an incomplete installation."""
    project = (REPOSITORY / "pyproject.toml").read_text()
    found = re.findall(r"^(?:dependencies|web) = \[\n(.*?)^\]", project, re.DOTALL | re.MULTILINE)
    packages = {name.lower() for name in re.findall(r'^ *"([\w-]+)', "".join(found), re.MULTILINE)}
    modules = {m for m, names in packages_distributions().items() for n in names if n.lower() in packages}
    looked_for = (REPOSITORY / "scripts" / "find_python.sh").read_text()
    assert len(packages) > 8
    assert {m for m in modules if not m.startswith("_") and not re.search(rf"\b{m}\b", looked_for)} == set()


@pytest.mark.release
def test_documented_commands_start_query_and_control_a_worker_on_the_same_machine_as_the_guard(
    clone: Clone,
) -> None:
    start_manager, start_worker, *requests = commands_by_section(PAGE.read_text())["On one machine"]
    clone.start_manager(start_manager)
    launcher = clone.start_background(start_worker)
    first = until(lambda: clone.pid_of("worker1"), "the worker runs")

    list_workers, restart, logs = requests
    assert json.loads(clone.shell(list_workers))["workers"][0]["command"][:2] == ["python", "train.py"]
    assert json.loads(clone.shell(restart))["changed"]
    second = clone.pid_of("worker1")
    assert second not in (None, first)
    until(lambda: clone.shell(logs).count("epochs --epochs 100") == 2, "the worker's output")

    # The guard must accept JSON commands from curl even without a JSON Content-Type header.
    command = 'curl -s -X POST http://localhost:5000/api/workers/worker1/command -d \'{"command": "%s"}\''
    assert json.loads(clone.shell(command % "stop")) == {
        "worker_id": "worker1", "command": "stop", "ok": True, "changed": True,
    }  # fmt: skip
    assert clone.pid_of("worker1") is None
    assert not json.loads(clone.shell(command % "stop"))["changed"]
    assert json.loads(clone.shell(command % "start"))["changed"]
    third = clone.pid_of("worker1")
    assert third is not None
    assert json.loads(clone.shell(command % "kill"))["ok"]
    until(lambda: clone.pid_of("worker1") not in (None, third), "the worker restarts")

    status = "./.venv/bin/python -m procguard.main %s --config configs/manager.yaml"
    assert "worker1" in clone.shell(status % "status")
    assert "epochs" in clone.shell(status % "logs worker1")
    assert clone.shell(status % "restart worker1")
    last = clone.pid_of("worker1")
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(DEADLINE_S) == 0
    assert last is not None and not lives(last)


@pytest.mark.release
def test_documented_two_machine_setup_accepts_an_agent_only_with_the_correct_api_token(clone: Clone) -> None:
    config = (clone.directory / "configs" / "manager.yaml").read_text()
    guarded = config.replace("host: 127.0.0.1", "host: 0.0.0.0\n  trust_loopback: false")
    (clone.directory / "my_manager.yaml").write_text(guarded.replace("../run", "run"))
    page = PAGE.read_text()
    (start,) = re.findall(r"`(\./start_manager\.sh --config .*?)`", page)
    output = clone.shell(f"{start} --daemon")
    token = re.search(
        r"PROCGUARD_TOKEN=(\S+) procguard-worker --worker-id NAME --manager-url http://", output
    )
    assert token, output
    assert not (clone.directory / "logs" / "manager.log").stat().st_mode & 0o077

    export, start_worker = commands_by_section(page)["On two machines"]
    start_worker = start_worker.replace("manager-host", "localhost")
    refused = clone.start_background(start_worker, PROCGUARD_TOKEN="a-wrong-one")
    assert refused.wait(DEADLINE_S) == 2
    assert "set PROCGUARD_TOKEN" in (clone.directory / "output").read_text()
    clone.start_background(f"sh -c '{export.replace('the-token', token[1])}; exec \"$@\"' - {start_worker}")
    ask = f"curl -s -H 'Authorization: Bearer {token[1]}' localhost:5000/api/remote-workers"
    until(lambda: '"state":"running"' in clone.shell(ask).replace(" ", ""), "the worker runs")


@pytest.mark.release
def test_agent_can_be_configured_with_either_environment_variables_or_command_line_options(
    clone: Clone,
) -> None:
    clone.start_manager("./start_manager.sh --config configs/manager.yaml --daemon")
    elsewhere = clone.directory / "elsewhere"
    elsewhere.mkdir()
    shutil.copy(clone.directory / "train.py", elsewhere)
    variables = {
        "WORKER_ID": "worker2",
        "MANAGER_URL": clone.with_port("http://localhost:5000"),
        "COMMAND": "python train.py by-variables",
        "WORKING_DIR": str(elsewhere),
        "PROCGUARD_TOKEN": "needless here",
    }
    clone.start_background("./start_worker.sh", **variables)
    clone.start_background(
        "./.venv/bin/python -m procguard.worker_launcher --worker-id worker3 --manager-url "
        'http://localhost:5000 --command "python train.py by-options" --working-dir elsewhere '
        "--env COLOR=blue --max-restarts 3 --restart-delay 0.5 --no-autostart --token needless"
    )
    until(lambda: clone.pid_of("worker2"), "worker2 runs")
    until(lambda: "worker3" in clone.shell("curl -s localhost:5000/api/remote-workers"), "worker3 registers")
    assert clone.pid_of("worker3") is None
    clone.shell('curl -sf localhost:5000/api/command -d \'{"command": "start", "workers": ["worker3"]}\'')
    until(lambda: clone.pid_of("worker3"), "worker3 starts")
    logs = "curl -s localhost:5000/api/remote-workers/%s/logs"
    until(lambda: f"epochs by-variables  {elsewhere}" in clone.shell(logs % "worker2"), "the worker's output")
    until(
        lambda: f"epochs by-options blue {elsewhere}" in clone.shell(logs % "worker3"), "the worker's output"
    )
