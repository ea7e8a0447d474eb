"""A pytest plugin (``-p tests.on_procguard``) that runs torchft's own tests on ProcGuard."""

from __future__ import annotations

import os
import sys
from functools import partial

import pytest
import torch
import torchft.manager

from procguard.adapters import torchft as on_procguard

on_procguard.install()
assert torchft.manager.ManagerServer is on_procguard.ManagerServer

EXIT_STATUS = pytest.StashKey[int]()


@pytest.fixture(autouse=True)
def lock_random_draws(request, monkeypatch):
    """Make ``torch.rand`` and ``torch.randint`` hold the lock under which torchft's tests build their models.

    The replicas are threads that share one random number generator. Without the lock, a fast replica that
    draws a batch can change the initial weights of a slow replica.
    """
    lock = getattr(request.module, "INIT_LOCK", None)

    def locked(draw, *args, **kwargs):
        with lock:
            return draw(*args, **kwargs)

    for name in ("rand", "randint") if lock else ():
        monkeypatch.setattr(torch, name, partial(locked, getattr(torch, name)))


@pytest.fixture(autouse=True)
def reuse_quorums(request, monkeypatch):
    """Enable quorum reuse, except in the upscale tests, where a new replica must join immediately."""
    if "upscale" not in request.node.name:
        monkeypatch.setattr("procguard.adapters.torchft.lighthouse_server.QUORUM_CACHE_TTL_S", 45.0)


def pytest_sessionfinish(session: pytest.Session, exitstatus: int) -> None:
    session.config.stash[EXIT_STATUS] = int(exitstatus)


@pytest.hookimpl(trylast=True)
def pytest_unconfigure(config: pytest.Config) -> None:
    """Skip interpreter shutdown, during which threads of aborted Gloo groups sometimes crash the process."""
    sys.stdout.flush()
    os._exit(config.stash[EXIT_STATUS])
