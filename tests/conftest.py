"""Shared test setup: remove ProcGuard's environment variables and disable Hypothesis deadlines."""

from __future__ import annotations

import gc
import multiprocessing
import os
import signal
import sys
import tempfile

import pytest
from hypothesis import Phase, settings
from hypothesis.internal import conjecture

from tests.harness.job import Job
from tests.harness.ports import release_ports
from tests.harness.process import REPOSITORY
from tests.harness.seeds import SEED
from tests.harness.training import Training
from tests.lighthouse.running import PATIENT, Lighthouse

pytest_plugins = ["tests.internal_errors", "tests.tiers", "tests.time_limit"]

# A developer's settings must not affect the tests or the processes that they start.
for name in [name for name in os.environ if name.startswith(("PROCGUARD_", "TORCHFT_", "REPLICA_"))]:
    del os.environ[name]

# Use a private runtime directory, so that tests do not discover other guards on this machine.
_runtime = tempfile.TemporaryDirectory(prefix="pg-")
os.environ["PROCGUARD_RUNTIME_DIR"] = _runtime.name

FORK_SERVER_MODULES = ("__main__", "pytest", "procguard.adapters.torch.state.data.workers")
FRAMEWORKS = ("accelerate", "datasets", "lightning.pytorch", "transformers.trainer")

# Background jobs of a script ignore SIGINT and SIGQUIT, and nohup ignores SIGHUP. Child processes would
# inherit that, and tests could not stop them with these signals.
for number, usual in (
    (signal.SIGINT, signal.default_int_handler),
    (signal.SIGQUIT, signal.SIG_DFL),
    (signal.SIGHUP, signal.SIG_DFL),
):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, usual)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Exclude the millions of objects created by importing ML frameworks from garbage collection."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


@pytest.fixture(scope="session", autouse=True)
def quick_start_of_loader_workers():
    """From Python 3.14 on, a loader's workers come from a fork server.

    That imports a script's packages with the main module, but pytest's has none. Each worker would import
    PyTorch, and the frameworks that its test's module needs.
    """
    frameworks = [name for name in FRAMEWORKS if name in sys.modules]
    multiprocessing.set_forkserver_preload([*FORK_SERVER_MODULES, *frameworks])


@pytest.hookimpl(tryfirst=True)  # before Hypothesis reads its option
def pytest_configure(config):
    config.option.hypothesis_seed = config.option.hypothesis_seed or str(SEED)
    # Older Hypothesis versions ask the garbage collector for references to their random generator. After
    # gc.freeze(), they find none and emit a false warning.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


@pytest.fixture(autouse=True)
def no_checkpoints_in_the_clone(request):
    """Git ignores this directory, which is the default of Lightning and of the examples."""
    directory = request.config.rootpath / "checkpoints"
    existed = os.path.exists(directory)
    yield
    assert existed or not os.path.exists(directory), f"this test, or a concurrent one, created {directory}"


@pytest.fixture(scope="module", autouse=True)
def small_heap():
    """The adapters search all objects that are not frozen, and earlier tests can leave millions."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="module", autouse=True)
def ports_of_the_module():
    yield
    release_ports()


@pytest.fixture(scope="module")
def lighthouse_address():
    with Lighthouse("--port=0") as lighthouse:
        yield lighthouse.listening().address


@pytest.fixture(scope="module")
def patient_lighthouse():
    with Lighthouse("--port=0", *PATIENT) as lighthouse:
        yield f"127.0.0.1:{lighthouse.listening().port}"


@pytest.fixture
def job(tmp_path):
    # Keep the inherited entries, which may hold dependencies from ``pip install --target``.
    search_path = os.pathsep.join(filter(None, [str(REPOSITORY), os.environ.get("PYTHONPATH")]))
    with Job(tmp_path, PYTHONPATH=search_path, TMPDIR=tmp_path) as job:
        yield job


@pytest.fixture
def training(tmp_path):
    pytest.importorskip("torch")
    with Training(tmp_path) as training:
        yield training


def pytest_unconfigure() -> None:
    _runtime.cleanup()


# PyTorch resolves the hostname of each peer that connects. With a slow name server, each lookup would block
# for five seconds, so limit it to one.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:1")

# Test processes share a few cores, where idle OpenMP threads would spin.
os.environ.setdefault("OMP_NUM_THREADS", "1")


@pytest.fixture(scope="session", autouse=True)
def quick_start_of_subprocesses():
    """See ``harness/quick_start.pth``. Set any earlier, it would also reach the workers of pytest-xdist."""
    os.environ.setdefault("TEST_QUICK_START", "1")


# Disable Hypothesis deadlines, because any example may be slow on a loaded machine. With print_blob, a
# failing test prints a decorator that reproduces the failure. Where $CI is set, Hypothesis would otherwise
# derandomize, and reject the run's seed.
settings.register_profile("procguard", deadline=None, max_examples=50, print_blob=True, derandomize=False)
settings.load_profile("procguard")
settings.register_profile("without-shrinking", phases=[Phase.explicit, Phase.generate])  # for mutation.py

# Newer Hypothesis versions also draw the literals of our imported modules. A test's examples would then
# depend on unrelated edits, and on the tests that its worker has run before. No setting turns that off.
if hasattr(providers := getattr(conjecture, "providers", None), "_get_local_constants"):
    providers._get_local_constants = providers.Constants
