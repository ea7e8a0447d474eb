"""The checks of a single node, their rules, and ``procguard check-node``."""

from __future__ import annotations

import json
import os
import shutil
import signal
from itertools import product

import pytest
from click.testing import CliRunner

from procguard.agent.checks.hardware import PORT_DOWN_S, Hardware
from procguard.agent.checks.node import JobLink, NodeChecks
from procguard.agent.checks.rules import Gpu, Selection, isolate, judge_product, select, uses_port
from procguard.main import main
from procguard.process.command_runner import CommandRunner

NOT_SUPPORTED, NO_PERMISSION, DRIVER_NOT_LOADED, LOST, RESET_REQUIRED, UNKNOWN = 3, 4, 9, 15, 16, 999


def statuses(findings):
    return [each.status for each in findings]


def test_only_faults_that_nvml_reports_fail_a_gpu(nvml):
    cases = [  # at startup, later, status
        ({}, {}, "ok"),
        ({}, {"handle_error": LOST}, "failed"),
        ({}, {"query_error": LOST}, "failed"),
        ({}, {"query_error": RESET_REQUIRED}, "failed"),
        ({}, {"action": 1}, "failed"),
        ({}, {"action": 5}, "unknown"),
        ({}, {"action": 7}, "failed"),
        ({}, {"action": 1, "field_error": NOT_SUPPORTED}, "ok"),
        ({"ecc": 2}, {"ecc": 3}, "failed"),
        ({"ecc": 2, "remap_failed": 1}, {"other_ecc": 9}, "ok"),
        ({}, {"remap_pending": 1}, "ok"),
        ({}, {"remap_failed": 1}, "failed"),
        ({}, {"query_error": NOT_SUPPORTED, "action": 1, "ecc": 1}, "unknown"),
        ({}, {"query_error": UNKNOWN}, "unknown"),
    ]
    nvml({"count": len(cases)})
    hardware = Hardware({}, None, CommandRunner(), 120)
    for column, expected in enumerate([["ok"] * len(cases), [case[2] for case in cases]]):
        for index, case in enumerate(cases):
            nvml({f"{index}.{name}": value for name, value in case[column].items()})
        assert statuses(hardware.check_gpus()) == expected


def test_gpus_are_followed_by_uuid_and_those_of_other_workers_are_ignored(nvml):
    nvml({"count": 3, "0.handle_error": NO_PERMISSION, "1.action": 1})
    hardware = Hardware({"CUDA_VISIBLE_DEVICES": "1"}, 1, CommandRunner(), 120)
    assert [each[1:3] for each in hardware.check_gpus()] == [("GPU-0-2", "ok")]
    nvml({"2.handle_error": NO_PERMISSION})
    assert statuses(hardware.check_gpus()) == ["unknown"]
    nvml({"count": 2, "0.handle_error": 0})
    assert statuses(hardware.check_gpus()) == ["failed"]


@pytest.mark.parametrize(("answers", "timeout_s"), [({"init_error": UNKNOWN}, 120), ({"delay": 999}, 0.5)])
def test_a_driver_that_fails_to_start_or_hangs_is_inconclusive(nvml, answers, timeout_s):
    nvml(answers)
    assert statuses(Hardware({}, None, CommandRunner(), timeout_s).check_gpus()) == ["unknown"]


def test_a_gpu_that_stops_opening_is_lost_only_if_the_driver_still_opens_others(nvml):
    hardware = Hardware({}, None, CommandRunner(), 120)
    hardware.check_gpus()
    nvml({"1.handle_error": UNKNOWN})
    assert statuses(hardware.check_gpus()) == ["ok", "failed"]
    nvml({"0.handle_error": UNKNOWN})
    assert statuses(hardware.check_gpus()) == ["unknown", "unknown"]


@pytest.mark.parametrize(
    ("error", "listed", "expected"),
    [
        (UNKNOWN, "0,1", ["ok", "failed"]),
        (UNKNOWN, "GPU-0-1,GPU-0-0", ["failed", "ok"]),
        (LOST, "MIG-1", ["failed"]),
        (LOST, "GPU-0-0", ["ok"]),
        (NO_PERMISSION, "GPU-0-1", ["unknown"]),
    ],
)
def test_a_gpu_that_was_lost_before_the_start_fails_if_it_was_requested(nvml, error, listed, expected):
    nvml({"1.handle_error": error})
    hardware = Hardware({"CUDA_VISIBLE_DEVICES": listed}, None, CommandRunner(), 120)
    assert statuses(hardware.check_gpus()) == expected


def test_a_mig_device_has_the_health_of_its_gpu(nvml):
    nvml({"0.mig": 1, "1.mig": 1, "1.action": 1})
    hardware = Hardware({"CUDA_VISIBLE_DEVICES": "MIG-1"}, 1, CommandRunner(), 120)
    assert [each[1:3] for each in hardware.check_gpus()] == [("GPU-0-1", "failed")]
    assert hardware.gpu_uuids == ["MIG-1"]


@pytest.mark.parametrize(
    ("environment", "expected"),
    [
        ({}, [True, True, True]),
        ({"NCCL_IB_DISABLE": "1"}, [False, False, False]),
        ({"NCCL_IB_HCA": "mlx5_1"}, [True, True, True]),
        ({"NCCL_IB_HCA": "=mlx5_1"}, [True, True, False]),
        ({"NCCL_IB_HCA": "mlx4,mlx5:2"}, [False, True, False]),
        ({"NCCL_IB_HCA": "^=mlx5_1:1"}, [False, True, True]),
    ],
)
def test_the_nccl_settings_select_the_ports(environment, expected):
    assert [uses_port(name, environment) for name in ("mlx5_1:1", "mlx5_1:2", "mlx5_10:1")] == expected


def test_a_node_with_the_library_but_no_driver_is_queried_only_once(nvml):
    hardware = Hardware({}, None, CommandRunner(), 120)
    for error in (DRIVER_NOT_LOADED, UNKNOWN):
        nvml({"init_error": error})
        assert hardware.check_gpus() == []


def test_a_check_that_survives_sigkill_does_not_block_the_agent(monkeypatch):
    spared = []
    monkeypatch.setattr("procguard.process.command_runner._kill", spared.append)
    monkeypatch.setattr("procguard.process.command_runner.KILL_TIMEOUT_S", 0.01)
    with pytest.raises(TimeoutError):
        CommandRunner().run(["sleep", "1000"], 0.01)
    os.kill(spared[0].pid, signal.SIGKILL)
    assert spared[0].wait() == -signal.SIGKILL


@pytest.mark.parametrize(
    ("models", "selection", "expected"),
    [
        ("AAA", Selection(None, 2), "01"),
        ("AAA", Selection("2, 0,-1,1"), "20"),
        ("AAA", Selection("MIG-1"), ""),
        ("AAA", Selection("MIG-GPU-2abc/1/0"), "2"),
        ("ABA", Selection("GPU-1"), "1"),
        ("ABA", Selection("1"), ""),
        ("ABA", Selection("1", is_bus_order=True), "1"),
        ("ABA", Selection(), "012"),
    ],
)
def test_only_gpus_that_certainly_belong_to_the_workers_are_selected(models, selection, expected):
    gpus = [Gpu(f"GPU-{index}abc", model) for index, model in enumerate(models)]
    assert "".join(gpu.uuid[4:5] for gpu in select(gpus, selection)) == expected


def test_a_port_fails_only_if_it_was_active_and_stays_down(tmp_path, monkeypatch):
    def set_state(adapter, text):
        (port := tmp_path / adapter / "ports/1").mkdir(parents=True, exist_ok=True)
        (port / "state").write_text(text + "\n")

    def sleep(seconds):
        waits.append(PORT_DOWN_S / 2)
        set_state("flapping", "4: ACTIVE")

    monkeypatch.setattr("procguard.agent.checks.hardware.INFINIBAND_DIR", tmp_path)
    commands, waits = CommandRunner(), []
    commands.sleep = sleep
    hardware = Hardware({"NCCL_IB_HCA": "^storage"}, None, commands, 120, lambda: sum(waits))
    for adapter in ("down", "flapping", "removed", "storage", "unreadable"):
        set_state(adapter, "4: ACTIVE")
    set_state("unused", "1: DOWN")
    assert (statuses(hardware.check_ports()), waits) == (["ok"] * 4 + ["unknown"], [])
    set_state("storage", "1: DOWN")
    set_state("down", "1: DOWN")
    set_state("flapping", "2: INIT")
    shutil.rmtree(tmp_path / "removed")
    (tmp_path / "unreadable/ports/1/state").unlink()
    assert statuses(hardware.check_ports()) == ["failed", "ok", "failed", "unknown", "unknown"]
    hardware.ignore_port("down:1")
    hardware.ignore_port("removed:1")
    assert "failed" not in statuses(hardware.check_ports())
    assert sum(waits) == PORT_DOWN_S


def test_a_node_without_gpus_or_infiniband_starts_no_process_and_sends_no_report(tmp_path, monkeypatch):
    monkeypatch.setattr("procguard.agent.checks.hardware.INFINIBAND_DIR", tmp_path / "none")
    monkeypatch.setattr("procguard.agent.checks.hardware.NVML", str(tmp_path / "none"))
    commands = CommandRunner()
    commands.started = lambda *_: pytest.fail("started a process")
    checks = NodeChecks(Hardware({}, 1, commands, 1), commands, JobLink("job", 4, pytest.fail), None, bool)
    assert checks.before_round(has_failed=False) == checks.before_round(has_failed=True) == ""


@pytest.mark.parametrize(
    ("errors", "status"), [([0, 0], "ok"), ([1, 0], "unknown"), ([1, 1], "failed"), ([], "unknown")]
)
def test_a_product_fails_if_it_is_wrong_twice_but_not_on_a_cuda_error(errors, status, monkeypatch):
    torch = pytest.importorskip("torch")
    from procguard.agent.checks.product_program import count_wrong

    def multiply(first, second):
        if not errors:
            raise RuntimeError("CUDA error: out of memory")
        result = first @ second
        result[700, 9] += next(remaining)
        return result

    remaining = iter(errors)
    monkeypatch.setattr(torch, "mm", multiply)
    assert judge_product("cpu", count_wrong("cpu")).status == status


@pytest.mark.parametrize("size", [2, 3, 4, 7])
def test_all_reduces_isolate_a_single_bad_node_and_never_a_good_one(size):
    for bad in product([False, True], repeat=size):
        ring = [["failed" if bad[n] or bad[(n + d) % size] else "ok" for d in (-1, 1)] for n in range(size)]
        assert all(bad[node] for node in isolate(ring))
        if sum(bad) == 1:
            assert isolate(ring) == ([bad.index(True)] if size > 2 else [])
            ring[bad.index(True)] = ["unknown", "unknown"]  # it was merely starved
            assert isolate(ring) == []


def test_check_node_prints_a_table_and_exits_with_94_on_a_fault(nvml, without_torch):
    nvml({"1.handle_error": LOST})
    result = CliRunner().invoke(main, ["check-node"])
    rows = [" ".join(line.split()) for line in result.output.splitlines()]
    assert result.exit_code == 94
    assert rows[:2] == ["CHECK DEVICE STATUS DETAIL", "gpu GPU-0-0 ok Stub"]
    assert rows[2].startswith("gpu GPU 1 failed")
    assert rows[-1] == "matmul this node unknown ImportError: no torch here"


def test_check_node_rejects_an_invalid_timeout():
    result = CliRunner().invoke(main, ["check-node", "--timeout", "soon"])
    assert result.exit_code == 2
    assert "--timeout" in result.output and "soon" in result.output


@pytest.mark.release
def test_check_node_multiplies_on_the_cpu_without_a_gpu():
    pytest.importorskip("torch")
    result = CliRunner(env={"CUDA_VISIBLE_DEVICES": ""}).invoke(
        main, ["check-node", "--json", "--timeout=300"]
    )
    assert result.exit_code == 0
    assert [*json.loads(result.output)["checks"][-1].values()] == ["matmul", "cpu", "ok", "exact"]
