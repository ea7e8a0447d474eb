"""ProcGuard's versions of torch's ``elastic_launch`` and ``LocalElasticAgent``: results and errors."""

from __future__ import annotations

import errno
import os
import subprocess
import sys
from pathlib import Path
from types import SimpleNamespace
from typing import NoReturn

import pytest

from procguard.agent import (
    DefaultLogsSpecs,
    LaunchConfig,
    LocalElasticAgent,
    WorkerSpec,
    WorkerState,
    elastic_launch,
)
from procguard.errors import ChildFailedError, NodeUnfit, UsageError


def add(number: int, text: str) -> tuple[int, str]:
    return number + int(os.environ["RANK"]), text


def fail(rank: str) -> None:
    if os.environ["RANK"] == rank:
        sys.exit("no data")


def raise_enomem(*arguments: object, **options: object) -> NoReturn:
    raise OSError(errno.ENOMEM, "Cannot allocate memory")


def config(tmp_path: Path, **more: object) -> LaunchConfig:
    return LaunchConfig(1, 1, 2, DefaultLogsSpecs(str(tmp_path)), max_restarts=0, **more)  # type: ignore[arg-type]


def test_elastic_launch_returns_each_workers_return_value_keyed_by_rank(tmp_path: Path) -> None:
    values = elastic_launch(config(tmp_path), add)(10, "w${local_rank}")
    assert values == {0: (10, "w0"), 1: (11, "w1")}


def test_elastic_launch_returns_none_for_each_rank_if_the_entrypoint_is_an_executable(tmp_path: Path) -> None:
    assert elastic_launch(config(tmp_path), sys.executable)("-c", "pass") == {0: None, 1: None}


@pytest.mark.slow
def test_a_worker_failure_raises_child_failed_error_with_its_rank_and_exit_code(tmp_path: Path) -> None:
    with pytest.raises(ChildFailedError, match=r"fail FAILED\. First observed failure on rank 1") as raised:
        elastic_launch(config(tmp_path), fail)("1")
    rank, failure = raised.value.get_first_failure()
    assert (rank, failure.exitcode) == (1, 1)


def test_an_unpicklable_function_is_a_usage_error(tmp_path: Path) -> None:
    with pytest.raises(UsageError, match="cannot be sent to a worker"):
        elastic_launch(config(tmp_path), lambda: 1)()


@pytest.mark.slow
def test_after_a_worker_fails_the_local_agent_reports_its_rank_and_a_failed_worker_group(
    tmp_path: Path,
) -> None:
    spec = WorkerSpec("trainer", 2, fn=fail, args=("0",), max_restarts=0)
    agent = LocalElasticAgent(spec, DefaultLogsSpecs(str(tmp_path)))
    result = agent.run()
    assert result.is_failed()
    assert list(result.failures) == [0]
    group = agent.get_worker_group()
    assert group.state is WorkerState.FAILED
    assert [worker.global_rank for worker in group.workers] == [0, 1]
    assert all(worker.id for worker in group.workers)


@pytest.mark.parametrize(
    ("target", "replacement"),
    [
        ("procguard.agent.workers.logs.tempfile", SimpleNamespace(mkdtemp=raise_enomem)),
        ("procguard.agent.workers.preparation.Preparation.prepare_workers", raise_enomem),
        (
            "procguard.process.spawn.subprocess",
            SimpleNamespace(Popen=raise_enomem, DEVNULL=subprocess.DEVNULL),
        ),
    ],
)
def test_running_out_of_memory_while_starting_workers_raises_node_unfit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, target: str, replacement: object
) -> None:
    """``NodeUnfit`` is the exception for a failure that is caused by the machine rather than the script."""
    monkeypatch.setattr(target, replacement)
    with pytest.raises(NodeUnfit, match="Cannot allocate memory"):
        elastic_launch(config(tmp_path), sys.executable)("-c", "pass")


def test_an_unusable_log_directory_is_a_usage_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(UsageError, match="--log-dir"):
        elastic_launch(config(tmp_path / "file"), sys.executable)("-c", "pass")
