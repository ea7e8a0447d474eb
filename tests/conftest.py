"""What every test relies on: an environment without our variables, and property tests without a stopwatch."""

from __future__ import annotations

import gc
import os
import signal
import tempfile

import pytest
from hypothesis import settings

pytest_plugins = ["tests.parts"]

# A developer's own settings must not steer the tests, nor the processes that they start.
for name in [name for name in os.environ if name.startswith(("PROCGUARD_", "TORCHFT_", "REPLICA_"))]:
    del os.environ[name]

# Nor must a guard that runs here: where tests look for guards there are their own alone.
_runtime = tempfile.TemporaryDirectory(prefix="pg-")
os.environ["PROCGUARD_RUNTIME_DIR"] = _runtime.name


# What a script runs in its background ignores Ctrl-C, and with nohup the terminal's end. So would all
# that the tests start and end in these ways.
for number, usual in ((signal.SIGINT, signal.default_int_handler), (signal.SIGHUP, signal.SIG_DFL)):
    if signal.getsignal(number) is signal.SIG_IGN:
        signal.signal(number, usual)


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keep the garbage collector off the millions of objects that importing the frameworks creates."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_configure(config):
    # Older Hypothesis looks for references to its generator, and cannot see the objects frozen above.
    config.addinivalue_line("filterwarnings", "ignore:It looks like `register_random` was passed")


def pytest_unconfigure() -> None:
    _runtime.cleanup()


# torch looks up the name of each peer that connects. Where the name server answers late, tests of torch would
# wait for it, for five seconds each time; one second will do.
os.environ.setdefault("RES_OPTIONS", "timeout:1 attempts:1")

# Test processes share a few cores, where idle OpenMP threads would spin.
os.environ.setdefault("OMP_NUM_THREADS", "1")

# On a loaded machine any example may be slow; a failure prints the line that replays it.
settings.register_profile("procguard", deadline=None, max_examples=50, print_blob=True)
settings.load_profile("procguard")
