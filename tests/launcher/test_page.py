"""Runs the commands of docs/guides/remote-workers.md in a copy of the repository."""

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
from tests.guard.processes import MARK, carriers_of, kill, lives, until
from tests.lighthouse.running import free_ports

REPOSITORY = Path(__file__).parents[2]
PAGE = REPOSITORY / "docs" / "guides" / "remote-workers.md"
DEADLINE_S = 60
TRAIN = """
import os, sys, time
print("epochs", *sys.argv[1:], os.environ.get("COLOUR", ""), os.getcwd(), flush=True)
time.sleep(1000)
"""

pytestmark = pytest.mark.skipif(shutil.which("curl") is None, reason="the page uses curl: apt install curl")


class Clone:
    """A copy of the scripts and configuration files, changed to use a free port."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.begun: list[subprocess.Popen[bytes]] = []
        self.port = free_ports()
        for name in ("start_manager.sh", "start_worker.sh", "scripts", "configs"):
            copy = shutil.copytree if (REPOSITORY / name).is_dir() else shutil.copy
            copy(REPOSITORY / name, folder / name)
        (folder / ".venv").symlink_to(sys.prefix)
        (folder / "train.py").write_text(TRAIN)
        config = folder / "configs" / "manager.yaml"
        config.write_text(self.here(config.read_text()))
        self.environ = {
            **os.environ,
            MARK: str(folder),
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "PYTHONPATH": str(REPOSITORY),
        }

    def here(self, text: str) -> str:
        return re.sub(r"\b5000\b", str(self.port), text)

    def shell(self, line: str, **variables: str) -> str:
        """Run a shell command that must succeed, and return its stdout."""
        done = subprocess.run(
            ["sh", "-c", self.here(line)], cwd=self.folder, env={**self.environ, **variables},
            capture_output=True, text=True, timeout=DEADLINE_S, check=False,
        )  # fmt: skip
        assert done.returncode == 0, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout

    def begin(self, line: str, **variables: str) -> subprocess.Popen[bytes]:
        """Start a long-running shell command in the background."""
        with (self.folder / "said").open("ab") as said:
            begun = subprocess.Popen(
                ["sh", "-c", f"exec {self.here(line)}"], cwd=self.folder, env={**self.environ, **variables},
                stdin=subprocess.DEVNULL, stdout=said, stderr=said,
            )  # fmt: skip
        self.begun.append(begun)
        return begun

    def close(self) -> None:
        """Stop the remote agents and then the guards gracefully."""
        for begun in self.begun:
            begun.send_signal(signal.SIGTERM)
            assert begun.wait(DEADLINE_S) in (0, 2), (self.folder / "said").read_text()
        for pid in carriers_of(str(self.folder)):
            os.kill(pid, signal.SIGTERM)
        until(lambda: not carriers_of(str(self.folder)), "all have ended")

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
        for pid in carriers_of(str(tmp_path)):
            kill(pid)


def lines_of(page: str) -> dict[str, list[str]]:
    """Return the shell commands of each section, in order."""
    sections = dict(re.findall(r"^## (.*?)\n(.*?)(?=^## |\Z)", page, re.DOTALL | re.MULTILINE))
    return {
        title: [
            line for block in re.findall(r"```bash\n(.*?)```", text, re.DOTALL) for line in block.splitlines()
        ]
        for title, text in sections.items()
    }


def test_scripts_check_for_every_guard_dependency() -> None:
    """Otherwise they would accept a partial installation and never install the rest."""
    project = (REPOSITORY / "pyproject.toml").read_text()
    found = re.findall(r"^(?:dependencies|web) = \[\n(.*?)^\]", project, re.DOTALL | re.MULTILINE)
    packages = {name.lower() for name in re.findall(r'^ *"([\w-]+)', "".join(found), re.MULTILINE)}
    modules = {m for m, names in packages_distributions().items() for n in names if n.lower() in packages}
    looked_for = (REPOSITORY / "scripts" / "find_python.sh").read_text()
    assert len(packages) > 8
    assert {m for m in modules if not m.startswith("_") and not re.search(rf"\b{m}\b", looked_for)} == set()


def test_documented_commands_work_on_one_machine(clone: Clone) -> None:
    start_manager, start_worker, *asks = lines_of(PAGE.read_text())["On one machine"]
    clone.start_manager(start_manager)
    launcher = clone.begin(start_worker)
    first = until(lambda: clone.pid_of("worker1"), "the worker runs")

    look, restart, logs = asks
    assert json.loads(clone.shell(look))["workers"][0]["command"][:2] == ["python", "train.py"]
    assert json.loads(clone.shell(restart))["changed"]
    second = clone.pid_of("worker1")
    assert second not in (None, first)
    until(lambda: clone.shell(logs).count("epochs --epochs 100") == 2, "its output")

    # Send commands without a Content-Type header, as users often do.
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
    until(lambda: clone.pid_of("worker1") not in (None, third), "it is restarted")

    status = "./.venv/bin/python -m procguard.main %s --config configs/manager.yaml"
    assert "worker1" in clone.shell(status % "status")
    assert "epochs" in clone.shell(status % "logs worker1")
    assert clone.shell(status % "restart worker1")
    last = clone.pid_of("worker1")
    launcher.send_signal(signal.SIGINT)
    assert launcher.wait(DEADLINE_S) == 0
    assert last is not None and not lives(last)


def test_documented_commands_for_two_machines_require_the_token(clone: Clone) -> None:
    config = (clone.folder / "configs" / "manager.yaml").read_text()
    guarded = config.replace("host: 127.0.0.1", "host: 0.0.0.0\n  trust_loopback: false")
    (clone.folder / "my_manager.yaml").write_text(guarded.replace("../run", "run"))
    page = PAGE.read_text()
    (start,) = re.findall(r"`(\./start_manager\.sh --config .*?)`", page)
    said = clone.shell(f"{start} --daemon")
    token = re.search(r"PROCGUARD_TOKEN=(\S+) procguard-worker --worker-id NAME --manager-url http://", said)
    assert token, said
    assert not (clone.folder / "logs" / "manager.log").stat().st_mode & 0o077

    export, start_worker = lines_of(page)["On two machines"]
    start_worker = start_worker.replace("manager-host", "localhost")
    refused = clone.begin(start_worker, PROCGUARD_TOKEN="a-wrong-one")
    assert refused.wait(DEADLINE_S) == 2
    assert "set PROCGUARD_TOKEN" in (clone.folder / "said").read_text()
    clone.begin(f"sh -c '{export.replace('the-token', token[1])}; exec \"$@\"' - {start_worker}")
    ask = f"curl -s -H 'Authorization: Bearer {token[1]}' localhost:5000/api/remote-workers"
    until(lambda: '"state":"running"' in clone.shell(ask).replace(" ", ""), "the worker runs")


def test_agent_is_configured_by_environment_variables_or_options(clone: Clone) -> None:
    clone.start_manager("./start_manager.sh --config configs/manager.yaml --daemon")
    elsewhere = clone.folder / "elsewhere"
    elsewhere.mkdir()
    shutil.copy(clone.folder / "train.py", elsewhere)
    variables = {
        "WORKER_ID": "worker2",
        "MANAGER_URL": clone.here("http://localhost:5000"),
        "COMMAND": "python train.py by-variables",
        "WORKING_DIR": str(elsewhere),
        "PROCGUARD_TOKEN": "needless here",
    }
    clone.begin("./start_worker.sh", **variables)
    clone.begin(
        "./.venv/bin/python -m procguard.worker_launcher --worker-id worker3 --manager-url "
        'http://localhost:5000 --command "python train.py by-options" --working-dir elsewhere '
        "--env COLOUR=blue --max-restarts 3 --restart-delay 0.5 --no-autostart --token needless"
    )
    until(lambda: clone.pid_of("worker2"), "the first one runs")
    until(lambda: "worker3" in clone.shell("curl -s localhost:5000/api/remote-workers"), "the other is known")
    assert clone.pid_of("worker3") is None
    clone.shell('curl -sf localhost:5000/api/command -d \'{"command": "start", "workers": ["worker3"]}\'')
    until(lambda: clone.pid_of("worker3"), "it runs by command")
    logs = "curl -s localhost:5000/api/remote-workers/%s/logs"
    until(lambda: f"epochs by-variables  {elsewhere}" in clone.shell(logs % "worker2"), "its output")
    until(lambda: f"epochs by-options blue {elsewhere}" in clone.shell(logs % "worker3"), "its output")
