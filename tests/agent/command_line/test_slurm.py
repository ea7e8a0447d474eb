"""Slurm support in ``procguard-run``, a torchrun replacement, tested without a real Slurm installation.

With ``--from-slurm``, the options that the user has not set are derived from Slurm's environment variables
and from the output of ``scontrol`` and ``squeue``.
"""

from __future__ import annotations

import subprocess
from collections.abc import Sequence
from typing import Any

import pytest

from procguard.agent.command_line import slurm
from procguard.agent.command_line.options import parse
from procguard.errors import UsageError

STEP = {
    "SLURM_JOB_ID": "1234",
    "SLURM_STEP_ID": "0",
    "SLURM_STEP_NUM_TASKS": "3",
    "SLURM_PROCID": "2",
    "SLURM_STEP_NODELIST": "node-[7-9]",
}
NOW = 1_800_000_000.0


def options(monkeypatch: pytest.MonkeyPatch, *words: str, **variables: str) -> dict[str, Any]:
    def run_command(command: Sequence[str]) -> str:
        assert command == ("scontrol", "show", "hostnames", "node-[7-9]")
        return "node-7\nnode-8\nnode-9\n"

    monkeypatch.setattr(slurm.defaults, "__defaults__", (run_command,))
    return dict(parse(["--from-slurm", *words, "train.py"], {**STEP, **variables}).options)


def test_node_count_node_rank_master_address_and_rendezvous_id_come_from_the_srun_environment(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    found = options(monkeypatch)
    assert found["nnodes"] == (3, 3)
    assert (found["node_rank"], found["master_addr"]) == (2, "node-7")
    assert (found["rdzv_id"], found["forward_signals"]) == ("slurm-1234.0", "USR1")


@pytest.mark.slow
def test_consecutive_slurm_job_ids_get_master_ports_in_separate_port_ranges(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ports = {options(monkeypatch, SLURM_JOB_ID=str(job))["master_port"] for job in range(700, 1400)}
    assert len(ports) == 700
    assert min(ports) == 15_000 and max(ports) < 32_768 - 20
    assert len({port // 20 for port in ports}) == 700


def test_explicit_options_override_slurm_defaults(monkeypatch: pytest.MonkeyPatch) -> None:
    found = options(monkeypatch, "--nnodes=2:4", "--master-addr=a", PET_RDZV_ID="mine")
    assert (found["nnodes"], found["master_addr"], found["rdzv_id"]) == ((2, 4), "a", "mine")
    assert (found["node_rank"], found["master_port"]) == (0, None)


def test_a_requeued_job_gets_a_new_rendezvous_id(monkeypatch: pytest.MonkeyPatch) -> None:
    assert options(monkeypatch, SLURM_RESTART_COUNT="2")["rdzv_id"] == "slurm-1234.0-2"


def test_a_single_node_needs_no_master_address(monkeypatch: pytest.MonkeyPatch) -> None:
    found = options(monkeypatch, "--nnodes=1", SLURM_STEP_NODELIST="unasked")
    assert found["master_addr"] is None


def test_from_slurm_outside_srun_gives_an_error_with_a_hint() -> None:
    with pytest.raises(UsageError, match=r"outside a Slurm job.*srun procguard-run"):
        parse(["--from-slurm", "train.py"], {})
    with pytest.raises(UsageError, match="batch script"):
        parse(["--from-slurm", "train.py"], {"SLURM_JOB_ID": "1"})


@pytest.mark.parametrize(
    "error",
    [
        FileNotFoundError(2, "No such file or directory", "scontrol"),
        subprocess.CalledProcessError(1, "scontrol", stderr="slurm_load_node: refused\n"),
        subprocess.TimeoutExpired("scontrol", 20.0),
    ],
)
def test_a_failing_scontrol_is_a_usage_error(error: Exception) -> None:
    def run_command(command: Sequence[str]) -> str:
        raise error

    with pytest.raises(UsageError, match=r"scontrol .*'node-\[7-9\]'.*--master-addr"):
        slurm.defaults({"standalone": False}, frozenset(), STEP, run_command)


def variables(
    time_left: str, *, stop_before_end: float = 120.0, max_nodes: int = 3, **known: str
) -> dict[str, str]:
    """Return the environment variables that ``--from-slurm`` sets, given the output of ``squeue``."""
    found = {"nnodes": (1, max_nodes), "standalone": False, "stop_before_end": stop_before_end}
    return slurm.variables(found, {**STEP, **known}, NOW, lambda command: time_left)


def test_the_time_to_stop_training_is_the_slurm_job_end_time_minus_a_margin() -> None:
    """``PROCGUARD_STOP_AT`` is left alone if it is already set, or there is no time limit or margin."""
    assert variables("1:00:00\n") == {"PROCGUARD_STOP_AT": "1800003480"}
    assert variables("UNLIMITED\n") == {}
    assert variables("1:00:00\n", stop_before_end=0) == {}
    assert variables("", SLURM_JOB_END_TIME="1800000200") == {"PROCGUARD_STOP_AT": "1800000080"}
    assert variables("1:00", PROCGUARD_STOP_AT="5") == {}


def test_single_node_runs_get_their_replica_group_id_and_job_id_from_slurm_unless_already_set() -> None:
    """If each Slurm task is a separate single-node run, it becomes one data-parallel replica group."""
    named = {"REPLICA_GROUP_ID": "2", "PROCGUARD_JOB_ID": "slurm-1234"}
    assert variables("UNLIMITED", max_nodes=1) == named
    assert variables("UNLIMITED", max_nodes=1, PROCGUARD_JOB_ID="mine") == {"REPLICA_GROUP_ID": "2"}
    assert variables("UNLIMITED", max_nodes=1, REPLICA_GROUP_ID="7") == {}, (
        "an explicit ID may be meant to span Slurm jobs"
    )


def test_if_squeue_is_missing_a_warning_is_logged_and_no_training_stop_time_is_set(
    caplog: pytest.LogCaptureFixture,
) -> None:
    def run_command(command: Sequence[str]) -> str:
        raise FileNotFoundError("squeue")

    found = {"nnodes": (3, 3), "standalone": False, "stop_before_end": 120.0}
    assert slurm.variables(found, STEP, NOW, run_command) == {}
    assert "--stop-before-end" in caplog.text


@pytest.mark.parametrize(
    ("job", "nodes", "is_lost"),
    [
        ("1   node-7  some\n", "node-7", False),
        ("1   node-7  some\n", "node-8", True),
        ("0   login-1 some\n", "node-8", False),
    ],
)
def test_a_batch_job_has_lost_its_first_node_if_the_batch_host_is_not_in_its_node_list(
    job: str, nodes: str, is_lost: bool
) -> None:
    """This does not apply to an interactive job, which may have been started from a login node."""
    answers = {"squeue": job, "scontrol": f"{nodes}\nnode-9\n"}
    assert slurm.has_lost_first_node("1234", lambda command: answers[command[0]]) is is_lost


@pytest.mark.parametrize(
    ("text", "seconds"),
    [("0:59", 59), ("12:00", 720), ("2:00:01", 7201), ("364-23:59:59", 31535999), ("INVALID", None)],
)
def test_the_time_left_is_parsed_from_squeue_output(text: str, seconds: int | None) -> None:
    assert slurm.seconds_left(text) == seconds
