"""Compatibility of ProcGuard's Python launcher API with ``torch.distributed.elastic``.

ProcGuard's ``elastic_launch`` and ``LocalElasticAgent`` work with torch's own configuration objects,
rendezvous handlers and exceptions.
"""

from __future__ import annotations

import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import pytest

pytest.importorskip("torch")

from torch.distributed.elastic.multiprocessing import DefaultLogsSpecs, Std
from torch.distributed.elastic.multiprocessing.errors import ChildFailedError, record
from torch.distributed.launcher.api import LaunchConfig

from procguard import agent
from procguard.agent.discovery import torch_rendezvous as rendezvous
from procguard.agent.plan import JobPlan
from procguard.agent.workers import torch_plugins as plugins
from tests.harness.ports import reserve_ports
from tests.harness.process import REPOSITORY

pytestmark = pytest.mark.slow


def config(tmp_path, **options):
    logs = DefaultLogsSpecs(str(tmp_path), redirects=Std.OUT)
    return LaunchConfig(1, 1, 1, logs, rdzv_backend="c10d", rdzv_endpoint="localhost:0", **options)


def test_a_multiprocessing_queue_and_value_passed_to_a_worker_still_work_after_a_restart(tmp_path):
    """The test uses a subprocess, because multiprocessing's resource tracker would outlive the test."""
    command = [sys.executable, "-m", "tests.agent.scripts.functions", str(tmp_path)]
    assert subprocess.check_output(command, cwd=REPOSITORY, text=True, timeout=120) == "{0: 'done'} 1 2 2\n"


def test_a_worker_failure_raises_the_child_failed_error_of_torch(tmp_path):
    with pytest.raises(ChildFailedError) as raised:
        record(agent.elastic_launch(config(tmp_path, max_restarts=0), "sh"))("-c", "echo hi; kill -9 $$")
    assert isinstance(raised.value, agent.ChildFailedError)
    assert (raised.value.name, raised.value.failures[0].signal_name()) == ("sh", "SIGKILL")
    assert [path.read_text() for path in tmp_path.glob("*/attempt_0/0/stdout.log")] == ["hi\n"]


@pytest.mark.core
def test_the_default_logs_specs_plugin_builds_torch_default_logs_specs_with_the_given_options(tmp_path):
    options = agent.DefaultLogsSpecs(str(tmp_path), agent.Std.OUT, {1: agent.Std.ERR})
    assert plugins.logs_specs("default", options) == DefaultLogsSpecs(str(tmp_path), Std.OUT, {1: Std.ERR})


def test_an_empty_file_at_the_watchdog_timer_path_is_replaced_with_a_named_pipe(tmp_path, monkeypatch):
    """The path is the value of ``TORCHELASTIC_TIMER_FILE``."""
    path = tmp_path / "timers"
    path.touch()
    monkeypatch.setenv(agent.TORCHELASTIC_ENABLE_FILE_TIMER, "1")
    monkeypatch.setenv(agent.TORCHELASTIC_TIMER_FILE, str(path))
    assert agent.elastic_launch(config(tmp_path), "test")("-p", str(path)) == {0: None}


def test_numa_binding_uses_the_cpus_that_torch_selects(tmp_path, monkeypatch):
    """torch's CPU selection is mocked, and a fake ``numactl`` prints the arguments that it receives."""
    binding = pytest.importorskip("torch.numa.binding")
    monkeypatch.setattr(binding, "_get_validated_logical_cpus_to_bind_to", lambda **_: {4, 5})
    (tmp_path / "numactl").write_text('#!/bin/sh\necho "$@"')
    (tmp_path / "numactl").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    agent.elastic_launch(config(tmp_path, numa_options=plugins.numa_options("node")), "train")()
    assert next(tmp_path.rglob("stdout.log")).read_text() == "--physcpubind=4-5 train\n"


def test_numa_binding_names_the_gpu_as_older_releases_of_torch_do(monkeypatch):
    def wrap(command_args, *, gpu_index, numa_options):
        return (f"{numa_options} {gpu_index}", *command_args)

    binding = pytest.importorskip("torch.numa.binding")
    monkeypatch.setattr(binding, "_maybe_wrap_command_args_with_numa_binding", wrap)
    assert plugins.bind_numa(["train"], 3, "node") == ["node 3", "train"]


def handlers(backend):
    """Return torch rendezvous handlers for the two nodes of one job."""
    job = {"run_id": "job", "rdzv_endpoint": f"127.0.0.1:{reserve_ports()}", "local_addr": "127.0.0.1"}
    settings = [{"rank": rank, "timeout": 60, "join_timeout": 60} for rank in (0, 1)]
    plans = [JobPlan(2, 2, 1, rdzv_backend=backend, rdzv_configs=each, **job) for each in settings]
    return [*map(rendezvous.rendezvous_backend, plans)]


@pytest.mark.parametrize("max_restarts", [0, 1])
@pytest.mark.parametrize("backend", ["static", pytest.param("c10d", marks=pytest.mark.release)])
def test_with_torch_rendezvous_a_worker_failure_restarts_all_nodes_if_allowed_or_else_fails_them(
    tmp_path, backend, max_restarts
):
    script = f"id=$TORCHELASTIC_RESTART_COUNT-$RANK-$WORLD_SIZE; touch {tmp_path}/$id; [ $id != 0-2-3 ]"

    def run(handler, local_world_size):
        spec = agent.WorkerSpec(
            "w", local_world_size, handler, entrypoint="sh", args=("-c", script), max_restarts=max_restarts
        )
        return agent.LocalElasticAgent(spec, agent.DefaultLogsSpecs(os.devnull)).run().is_failed()

    both = handlers(backend)
    with ThreadPoolExecutor() as pool:
        assert list(pool.map(run, both, (1, 2))) == [not max_restarts] * 2
    for handler in both:
        handler.shutdown()
    assert sorted(path.name for path in tmp_path.glob("1-*")) == ["1-0-3", "1-1-3", "1-2-3"] * max_restarts


@pytest.mark.core
def test_with_torch_rendezvous_a_finished_node_detects_a_lost_peer_by_its_missing_heartbeat(monkeypatch):
    """The finished node stops waiting for its peer, and reports the attempt as canceled."""
    monkeypatch.setattr(rendezvous, "KEEP_ALIVE_S", 0.3)
    nodes = [rendezvous.TorchRendezvous(handler, 1, 0) for handler in handlers("static")]
    with ThreadPoolExecutor() as pool:
        list(pool.map(rendezvous.TorchRendezvous.join, nodes))
    nodes[0].finished()
    nodes[1].leave()
    assert not nodes[0].all_finished(30)
    assert "heartbeat" in nodes[0].cancel_reason()
    nodes[0].leave()
