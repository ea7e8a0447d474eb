"""Warm restarts, which fork workers from a standby process that has already imported their packages.

A forked (warm) worker must behave like a newly started (cold) one. The agent is the per-node launcher
process, which starts both the standby process and the workers.
"""

from __future__ import annotations

import json
import os
import signal
from pathlib import Path

import psutil
import pytest

from procguard.agent.command_line.options import parse
from procguard.agent.workers.preload_plan import Plan
from procguard.errors import UsageError
from tests.guard.processes import lives
from tests.harness.process import REPOSITORY
from tests.harness.waiting import until

pytestmark = pytest.mark.slow

PACKAGES = {
    "plain": "import random; os.environ['SET_BY_PLAIN'] = '1'; HOME = os.environ['CACHE']\n"
    "RNG = random.Random()",
    "ranked": "RANK = os.environ.get('RANK')",
    "dependent": "from ranked import RANK",
    "threaded": "import _thread, time; _thread.start_new_thread(time.sleep, (999,))",
    "opener": "FILE = open(os.__file__)",
    "plugin_host": "import mine",
    "torch/__init__": "COPIES = dict(os.environ), os.environ.copy(), list(os.environ.items())",
    "torch/cuda": "def _lazy_init(): open(f'cuda-{os.getpid()}', 'w').close()",
    "eager": "import torch.cuda; torch.cuda._lazy_init()",
}
SCRIPT = """\
import json, os, random, subprocess, sys, time
os.environ["CACHE"] = "set by the script"
import plain, ranked, dependent, threaded, opener, plugin_host, eager, mine
sys.stdout.reconfigure(encoding="utf-8")
rank, attempt = os.environ["RANK"], os.environ["TORCHELASTIC_RESTART_COUNT"]
state = {
    "preloaded": [name for name, m in sys.modules.items() if vars(m).get("PID", 0) not in (0, os.getpid())],
    "same": [plain.HOME, os.environ["SET_BY_PLAIN"], sys.argv, sys.path, __name__, os.getppid()],
    "rank": dependent.RANK, "version": mine.VERSION, "random": [random.random(), plain.RNG.random()],
    "pid": os.getpid(), "child": subprocess.Popen(["sleep", "999"], start_new_session=True).pid,
}
with open(f"state-{rank}", "w") as file:
    json.dump(state, file)
os.rename(f"state-{rank}", f"state-{attempt}-{rank}")
print("attempt", attempt)
while not os.path.exists("end"):
    time.sleep(0.05)
sys.exit(7)
"""


@pytest.fixture
def launcher(run, tmp_path, request):
    """Start a two-worker job that preloads small fake packages from a temporary directory."""
    (tmp_path / "site-packages/torch").mkdir(parents=True)
    for name, text in PACKAGES.items():
        (tmp_path / f"site-packages/{name}.py").write_text(
            f"import os; PID = int(os.readlink('/proc/self'))\n{text}"
        )
    (tmp_path / "mine.py").write_text("VERSION = 1")
    options = ("--preload=*", "--nproc-per-node=2", "--max-restarts=3", "--log-dir=logs")
    path = f"{tmp_path}/site-packages:{tmp_path}:{REPOSITORY}"
    warnings = getattr(request, "param", "")
    return run(SCRIPT, *options, arguments=("${local_rank}",), PYTHONPATH=path, PYTHONWARNINGS=warnings)


def states(tmp_path, attempt):
    """Wait for both workers of an attempt to write their state, and return it."""
    paths = [tmp_path / f"state-{attempt}-{rank}" for rank in range(2)]
    until(lambda: all(path.exists() for path in paths), f"attempt {attempt}")
    return [json.loads(path.read_text()) for path in paths]


def standby(tmp_path, other_than=None):
    """Wait until a standby process is ready, and return its PID."""

    def latest_pid():
        lines = [
            line for path in tmp_path.glob("logs/*/events.jsonl") for line in path.read_text().splitlines()
        ]
        pids = [json.loads(line)["metadata"]["pid"] for line in lines if "standby ready" in line]
        return pids[-1] if pids and pids[-1] != other_than else None

    return until(latest_pid, "a standby")


def test_warm_workers_behave_like_cold_ones_and_a_package_upgrade_forces_a_cold_start(launcher, tmp_path):
    cold, first = states(tmp_path, 0), standby(tmp_path)
    (tmp_path / "mine.py").write_text("VERSION = 22")
    os.kill(cold[1]["pid"], signal.SIGKILL)
    warm = states(tmp_path, 1)
    for rank, (before, after) in enumerate(zip(cold, warm, strict=True)):
        assert (before["preloaded"], sorted(after["preloaded"])) == ([], ["plain", "torch", "torch.cuda"])
        assert (after["same"], after["rank"], after["version"]) == (before["same"], str(rank), 22)
    assert len({number for state in warm for number in state["random"]}) == 4
    assert {path.name for path in tmp_path.glob("cuda-*")} == {
        f"cuda-{state['pid']}" for state in cold + warm
    }

    with (tmp_path / "site-packages/plain.py").open("a") as file:
        file.write("\n# upgraded")
    os.kill(warm[0]["pid"], signal.SIGKILL)
    upgraded = states(tmp_path, 2)
    assert upgraded[0]["preloaded"] == []
    assert all(not lives(state["child"]) for state in warm)

    second = standby(tmp_path, other_than=first)
    os.kill(upgraded[0]["pid"], signal.SIGKILL)
    assert states(tmp_path, 3)[0]["preloaded"]
    (tmp_path / "end").touch()
    output, errors = launcher.communicate()
    assert launcher.returncode == 7
    assert output.count("attempt") == 8
    assert "plain.py changed on disk" in errors
    assert "sitecustomize" not in errors
    assert not lives(second)


@pytest.mark.parametrize("launcher", ["error::DeprecationWarning"], indirect=True)
def test_a_restart_is_warm_although_warnings_are_errors_and_an_import_starts_a_thread(launcher, tmp_path):
    standby(tmp_path)
    os.kill(states(tmp_path, 0)[0]["pid"], signal.SIGKILL)
    assert "plain" in states(tmp_path, 1)[0]["preloaded"]


@pytest.mark.release
def test_killing_the_agent_also_kills_the_standby_and_warm_workers(launcher, tmp_path):
    pid = standby(tmp_path)
    os.kill(states(tmp_path, 0)[0]["pid"], signal.SIGKILL)
    warm = states(tmp_path, 1)
    assert warm[0]["preloaded"]
    launcher.kill()
    pids = [pid, *(state[key] for state in warm for key in ("pid", "child"))]
    until(lambda: not any(map(lives, pids)), "all processes exit")


SIDE_EFFECTS = {
    "early_drawer": "import random; ID = random.random(); import colorsys",
    "seeder": "import random; random.seed(7)",
    "late_drawer": "import random; ID = random.random()",
    "locker": "import multiprocessing; LOCK = multiprocessing.Lock()",
    "scratch": "import tempfile; DIRECTORY = tempfile.TemporaryDirectory()",
    "chatty": "import logging; logging.info('imported')",
    "unlisted": "",
    "host": "import unlisted",
    "optional": "import importlib.util as u; FOUND = [bool(u.find_spec(n)) for n in ('near', 'late')]",
    "numpy": "",
}
OBSERVER = f"""\
import json, logging, os, random, sys, time
logging.basicConfig(filename="train.log", level=logging.INFO)
import {", ".join(SIDE_EFFECTS)}
state = dict(
    pid=os.getpid(), own=scratch.DIRECTORY.name, split=random.random(), found=optional.FOUND, path=sys.path,
    preloaded=[name for name, m in sys.modules.items() if vars(m).get("PID", 0) not in (0, os.getpid())],
    is_unlocked=locker.LOCK.acquire(False),
)
logging.info("trained")
with open(f"{{os.getpid()}}.partial", "w") as file:
    json.dump(state, file)
os.rename(file.name, "state-{{TORCHELASTIC_RESTART_COUNT}}-{{RANK}}".format(**os.environ))
while True:  # as Accelerate does in every step
    try:
        import missing_kernels
    except ImportError:
        time.sleep(0.05)
"""


@pytest.mark.release
@pytest.mark.parametrize("uses_preload_list", [False, True])
def test_modules_with_import_side_effects_are_not_preloaded_but_imported_by_each_warm_worker(
    run, tmp_path, uses_preload_list
):
    """The side effects include seeding the RNG, logging, and creating a lock or a temporary directory."""
    (tmp_path / "site-packages").mkdir()
    for name, text in SIDE_EFFECTS.items():
        (tmp_path / f"site-packages/{name}.py").write_text(
            f"import os; PID = int(os.readlink('/proc/self'))\n{text}"
        )
    (tmp_path / "near.py").touch()
    option = (
        f"--preload={','.join(SIDE_EFFECTS.keys() - {'unlisted'})}" if uses_preload_list else "--warm-restart"
    )
    options = (option, "--nproc-per-node=2", "--max-restarts=2", "--log-dir=logs")
    job = run(OBSERVER, *options, PYTHONPATH=f"{tmp_path}/site-packages:{REPOSITORY}")
    cold = states(tmp_path, 0)
    standby(tmp_path)
    os.kill(cold[0]["pid"], signal.SIGKILL)
    warm = states(tmp_path, 1)
    for state in warm:
        assert state["preloaded"] == ["early_drawer", "optional"] * uses_preload_list + ["numpy"]
        for key in ("split", "found", "path", "is_unlocked"):
            assert state[key] == cold[0][key]
    assert len({state["own"] for state in cold + warm}) == 4
    assert (tmp_path / "train.log").read_text().count("trained") == 4

    (tmp_path / "late.py").touch()
    os.kill(warm[0]["pid"], signal.SIGKILL)
    assert states(tmp_path, 2)[0]["found"] == [True, True]
    job.terminate()
    assert "unlisted" in job.communicate()[1]


@pytest.mark.core
@pytest.mark.parametrize("names", ["", "my-lib", "torch.nn", "a,,b"])
def test_the_preload_option_rejects_invalid_module_names(names):
    with pytest.raises(UsageError, match=r"--preload: .* is not a valid package"):
        parse([f"--preload={names}", "train.py"], {})


@pytest.mark.core
def test_the_preload_plan_omits_the_main_package_and_lists_env_vars_that_differ_between_ranks():
    """The preload plan specifies the modules that the standby process imports in advance.

    The main package is the one that contains the training script, here ``app`` in ``python -m app.train``.
    """
    modules = [[name, f"{name}.py", 0] for name in ("app", "app.model", "numpy")]
    reports = [{"modules": modules, "own": [], "changes": [{"CACHE": rank, "SAME": "1"}]} for rank in "01"]
    plan = Plan(["python", "-u", "-m", "app.train"])
    assert plan.add(reports, [{"RANK": "0"}, {"RANK": "1"}])
    assert not plan.add(reports, [{"RANK": "0"}, {"RANK": "1"}])
    request = plan.request()
    assert [name for name, *_ in request["modules"]] == ["numpy"]
    assert {"RANK", "CACHE", "SAME"} & set(request["volatile"]) == {"RANK", "CACHE"}


@pytest.mark.release
def test_numpy_and_torch_generate_different_random_numbers_in_each_warm_worker(run, tmp_path):
    pytest.importorskip("torch")
    script = """\
import json, os, sys, time
was_preloaded = "torch" in sys.modules
import numpy.random, torch
state = {"pid": os.getpid(), "warm": was_preloaded, "random": [numpy.random.rand(), torch.rand(1).item()]}
with open(f"{os.getpid()}.partial", "w") as file:
    json.dump(state, file)
os.rename(file.name, "state-{TORCHELASTIC_RESTART_COUNT}-{RANK}".format(**os.environ))
time.sleep(999)
"""
    run(script, "--warm-restart", "--nproc-per-node=2", "--max-restarts=1", "--log-dir=logs")
    cold = states(tmp_path, 0)
    pid = standby(tmp_path)
    until(lambda: "libtorch" in Path(f"/proc/{pid}/maps").read_text(), "the standby loads torch")
    until(lambda: psutil.Process(pid).cpu_percent(1.0) == 0, "the standby is idle")
    os.kill(cold[0]["pid"], signal.SIGKILL)
    warm = states(tmp_path, 1)
    assert all(state["warm"] for state in warm)
    assert len({number for state in warm for number in state["random"]}) == 4
