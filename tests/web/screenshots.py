"""``make screenshots``: capture the dashboard images in docs/img, with real processes and failures.

This runs a lighthouse, a guard and two remote agents. UTS namespaces give each agent its own host name.
Four replicas train, and one is killed. It takes two minutes, and needs Linux, Chromium and pngquant.

The report's image comes from a PyTorch job on three such hosts. The argument ``report`` takes only that one.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx
import yaml

from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY
from tests.harness.waiting import DEADLINE_S, until
from tests.web import browser as browsers

IMAGES = REPOSITORY / "docs" / "img"
TRAIN = [sys.executable, str(REPOSITORY / "examples/train_digits.py"), "--steps=100000", "--step-time-ms=100"]
EVALUATE = """
import time
from contextlib import suppress
print("\\033[1mstep 1200\\033[0m: loading the checkpoint", flush=True)
time.sleep(24)
raise FileNotFoundError(2, "No such file or directory", "checkpoints/step-1200/model.npz")
"""
EMBED = """
import time
from contextlib import suppress
for batch in range(10 ** 6):
    print(f"{time.strftime('%H:%M:%S')} \\033[32mbatch {batch}\\033[0m: 64 documents embedded", flush=True)
    time.sleep(0.7)
"""
SHARDS = "import time\nfor shard in range(8):\n    print('shard', shard, flush=True)\n    time.sleep(1)"
FAULTY = """\
import os, socket, time
from pathlib import Path
import torch
from torch.utils.data import DataLoader
from procguard.adapters.torch import prepare

def is_due(host, at):
    marker = Path(f"fault-{at}")
    return socket.gethostname() == host and step >= at and not marker.exists() and not marker.touch()

model = torch.nn.Linear(8, 1)
optimizer = torch.optim.SGD(model.parameters(), lr=0.01)
manager, model, optimizer, loader = prepare(model, optimizer, DataLoader(torch.ones(5400, 8), batch_size=2))
for batch in loader:
    step = manager.current_step()
    optimizer.zero_grad()
    time.sleep(0.1)
    if is_due("node-3", 150):
        raise OSError("cannot read shard 17")
    if is_due("node-2", 450):
        time.sleep(22)
    if is_due("node-3", 700):
        os.kill(os.getpid(), 9)
    model(batch).square().mean().backward()
    optimizer.step()
manager.shutdown()
"""
RUN_S = 100
"""The run time before the screenshots, which show about the last two minutes."""


@contextmanager
def running(host: str, *command: str, directory: Path, **environ: str) -> Iterator[None]:
    """Run a program in a UTS namespace with the host name ``host``."""
    named = ["unshare", "--uts", "--user", "--map-root-user", "sh", "-c", 'hostname "$0" && exec "$@"']
    if os.geteuid() == 0:
        del named[2:4]
    directory.mkdir(exist_ok=True)
    variables = {**os.environ, "PYTHONPATH": str(REPOSITORY), "OPENBLAS_NUM_THREADS": "1", **environ}
    with (directory / "stderr.log").open("wb") as log:
        process = subprocess.Popen([*named, host, *command], cwd=directory, env=variables, stderr=log)
        try:
            yield
        finally:
            process.terminate()
            process.wait()


def python(code: str) -> list[str]:
    return [sys.executable, "-c", code]


@contextmanager
def cluster(directory: Path) -> Iterator[str]:
    """Start a training job on three simulated machines, and yield the URL of its dashboard."""
    port, lighthouse = reserve_ports(), f"127.0.0.1:{reserve_ports()}"
    url = f"http://127.0.0.1:{port}"
    workers: list[dict[str, Any]] = [
        {"worker_id": f"train-{k}", "command": TRAIN, "env": {"REPLICA_GROUP_ID": str(k)}} for k in (0, 1)
    ]
    workers += [
        {"worker_id": "embed-documents", "command": python(EMBED)},
        {"worker_id": "evaluate", "command": python(EVALUATE), "max_restarts": 2},
        {"worker_id": "prepare-shards", "command": python(SHARDS)},
    ]
    settings = {
        "workers": workers,
        "monitoring": {"zombie_detection": False},
        "recovery": {"stop_all_on_failure": False},
        "web": {"enabled": True, "port": port, "lighthouse": lighthouse},
    }
    file = directory / "cluster.yaml"
    file.write_text(yaml.safe_dump(settings))
    module = (sys.executable, "-m")
    names = {"PROCGUARD_LIGHTHOUSE": lighthouse}
    with ExitStack() as machines:
        port_flag = f"--port={lighthouse.rpartition(':')[2]}"
        lighthouse_command = (*module, "procguard.lighthouse.cli", port_flag, f"--state-dir={directory}")
        machines.enter_context(running("node-1", *lighthouse_command, directory=directory / "lighthouse"))
        guard = (*module, "procguard.main", "--config", str(file))
        machines.enter_context(running("node-1", *guard, directory=directory / "guard", **names))
        wait(lambda: httpx.get(f"{url}/readyz").is_success)
        for k in (2, 3):
            options = ("--worker-id", f"train-{k}", "--manager-url", url, "--command", " ".join(TRAIN))
            launcher = (*module, "procguard.worker_launcher", *options, "--env", f"REPLICA_GROUP_ID={k}")
            machines.enter_context(
                running(f"node-{k}", *launcher, directory=directory / f"node-{k}", **names)
            )
        yield url


def wait(holds: Any) -> None:
    """Poll until ``holds()`` is true, ignoring connection errors."""

    def look() -> object:
        with suppress(httpx.TransportError):
            return holds()
        return False

    until(look, pause_s=0.1)


def worker(url: str, name: str) -> dict[str, Any]:
    answer = httpx.get(f"{url}/api/workers/{name}")
    return answer.json() if answer.is_success else {"state": "", "pid": None}


def take(page: Any, name: str) -> None:
    """Save a compressed screenshot."""
    file = IMAGES / f"{name}.png"
    page.screenshot(path=file)
    subprocess.run(["pngquant", "--force", "--speed=1", f"--output={file}", "64", str(file)], check=True)
    print(f"{file.relative_to(REPOSITORY)}: {file.stat().st_size >> 10} KiB")


def run_scenario(url: str, browser: Any) -> None:
    """Run the failure scenario and take the screenshots."""
    begun = time.monotonic()
    wide = {"viewport": {"width": 1440, "height": 720}, "device_scale_factor": 1.5}
    phone = {"viewport": {"width": 390, "height": 780}, "device_scale_factor": 2, "has_touch": True}
    with ExitStack() as pages:
        looks = {
            "dashboard-light": {**wide, "color_scheme": "light"},
            "dashboard-dark": {**wide, "color_scheme": "dark"},
            "dashboard-phone-light": {**phone, "color_scheme": "light"},
            "dashboard-phone-dark": {**phone, "color_scheme": "dark"},
        }
        opened = {name: pages.enter_context(browsers.page(browser, **look)) for name, look in looks.items()}
        for page in opened.values():
            page.goto(url)
        wait(lambda: all(worker(url, f"train-{k}")["state"] == "running" for k in range(4)))
        page.wait_for_timeout(40_000)
        os.kill(worker(url, "train-2")["pid"], signal.SIGKILL)
        page.wait_for_timeout(max(0, RUN_S - (time.monotonic() - begun)) * 1000)
        wait(lambda: worker(url, "evaluate")["state"] == "exhausted")
        page.wait_for_timeout(2000)
        opened["dashboard-dark"].locator(".timeline .failure button").filter(has_text="train-2").click()
        opened["dashboard-phone-dark"].get_by_role("button", name="embed-documents", exact=True).click()
        page.wait_for_timeout(2000)
        for name, page in opened.items():
            take(page, name)


def take_report(directory: Path, browser: Any) -> None:
    """Run a job with an exception, a hang and a crash, and take the screenshot of its report."""
    script, report = directory / "train.py", directory / "checkpoints" / "report.html"
    script.write_text(FAULTY)
    command = (
        sys.executable,
        "-m",
        "procguard.agent",
        "--replicas=3",
        "--nnodes=3",
        "--local-addr=127.0.0.1",
    )
    options = (f"--checkpoint-dir={report.parent}", f"--master-port={reserve_ports()}", str(script))
    with ExitStack() as machines:
        for host in ("node-1", "node-2", "node-3"):
            machines.enter_context(running(host, *command, *options, directory=directory / host))
        until(report.exists, "the report", 6 * DEADLINE_S)
    with browsers.page(browser, viewport={"width": 1200, "height": 960}, device_scale_factor=1.5) as page:
        command_line = (sys.executable, "-m", "procguard.main", "report", report.parent.name, "--html")
        report.write_bytes(subprocess.check_output(command_line, cwd=directory))  # for a relative path
        page.goto(report.as_uri())
        page.set_viewport_size({"width": 1200, "height": page.evaluate("document.body.scrollHeight")})
        take(page, "report")


def main(arguments: Sequence[str]) -> None:
    for program in ("pngquant", "unshare"):
        if not shutil.which(program):
            sys.exit(f"{program} is missing: apt-get install pngquant util-linux")
    if reason := browsers.missing():
        sys.exit(reason)
    IMAGES.mkdir(exist_ok=True)
    with tempfile.TemporaryDirectory() as directory, browsers.chromium() as browser:
        if "report" not in arguments:
            with cluster(Path(directory)) as url:
                run_scenario(url, browser)
        take_report(Path(directory), browser)


if __name__ == "__main__":
    main(sys.argv[1:])
