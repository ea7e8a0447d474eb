"""The output of workers whose ``log_file`` is not a regular file, such as stdout, a FIFO or a socket.

The guard is the process supervisor that starts the workers.
"""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys

import pytest

from procguard.core import ProcessManager
from procguard.process.health.process_tree import ProcessTree
from procguard.process.output import forwarder
from tests.harness.waiting import until


def run_to_exit(manager, script, log_file):
    manager.register_worker_config("w", {"command": ["sh", "-c", script], "log_file": str(log_file)})
    manager.start_worker("w")
    until(lambda: manager.get_worker_status("w").last_exit, "the worker exits")
    return manager.get_worker_status("w").last_exit


def test_guard_log_and_worker_output_all_reach_a_shared_stdout_that_is_a_socket(tmp_path):
    """Under journald, stdout is a socket, so /dev/stdout cannot be reopened."""
    workers = [
        {"worker_id": name, "command": f"sh -c 'echo {name}-out; echo {name}-err >&2'", "log_file": path}
        for name, path in {"a": "/dev/stdout", "b": "/dev/stdout", "c": "/dev/fd/1"}.items()
    ]
    config = tmp_path / "guard.yaml"
    config.write_text(json.dumps({"workers": workers, "logging": {"file": "/dev/stdout"}}))
    reader, writer = socket.socketpair()
    with reader, writer:
        command = [sys.executable, "-m", "procguard.main", "--config", str(config)]
        subprocess.run(command, stdout=writer, timeout=60, check=True)
        lines = reader.recv(1 << 20, socket.MSG_DONTWAIT).decode().splitlines()
    output = sorted(line for line in lines if " " not in line)
    assert output == [f"{name}-{stream}" for name in "abc" for stream in ("err", "out")]
    assert any("INFO" in line for line in lines)


def test_output_for_a_fifo_without_a_reader_is_kept_and_delivered_after_a_guard_restart(tmp_path):
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with ProcessManager(tmp_path) as manager:
        run_to_exit(manager, "echo first", pipe)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        for script in ("echo second", "printf unfinished"):
            with ProcessManager(tmp_path) as manager:
                run_to_exit(manager, script, pipe)
        assert reader.read() == b"first\nsecond\nunfinished"


@pytest.mark.parametrize("reader_exits", [False, True])
def test_worker_runs_to_its_exit_if_the_reader_of_its_output_stalls_or_disconnects(
    tmp_path, monkeypatch, reader_exits
):
    monkeypatch.setattr(forwarder, "STALL_S", 0.05)
    reader, writer = socket.socketpair()
    with reader, writer, ProcessManager(tmp_path) as manager:
        if reader_exits:
            reader.close()
        script = "seq 300000 && echo 'ValueError: bad batch' >&2 && exit 3"
        result = run_to_exit(manager, script, f"/dev/fd/{writer.fileno()}")
        assert result.code == 3
        assert "bad batch" in result.text


@pytest.mark.parametrize("log_file", [None, "/dev/null"])
@pytest.mark.parametrize("redirect", ["", "> own.log"])
def test_output_of_a_child_process_counts_as_activity_of_the_worker(tmp_path, log_file, redirect):
    os.mkfifo(tmp_path / "input")
    settings = {"command": ["sh", "-c", f"(cat input {redirect}); true"], "working_dir": str(tmp_path)}
    with ProcessManager(tmp_path) as manager:
        manager.register_worker_config("w", {**settings, "log_file": log_file})
        manager.start_worker("w")
        tree = ProcessTree(manager.get_worker_status("w").pid)
        with (tmp_path / "input").open("wb", buffering=0) as feed:
            quiet = tree.usage().output
            assert tree.usage().output == quiet
            feed.write(b"step\n")
            until(lambda: tree.usage().output != quiet, "the output is detected")
        tree.close()
