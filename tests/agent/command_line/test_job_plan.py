"""How ``procguard-run --replicas`` assigns replica groups to nodes and GPUs, and configures their agents.

A group is the set of workers that train one data-parallel replica. The launcher runs one agent for each
group on its node.
"""

from __future__ import annotations

import pytest

from procguard.agent.command_line.job_plan import build_plan
from procguard.agent.command_line.options import parse
from procguard.agent.node.group_thread import group_plan, group_variables
from procguard.agent.plan import GroupPlacement, place_groups
from procguard.agent.workers import devices
from procguard.env import Address
from procguard.errors import UsageError

LIGHTHOUSE = Address("head", 29510)
SLURM = {"SLURM_JOB_ID": "9", "SLURM_STEP_ID": "0", "SLURM_STEP_NUM_TASKS": "4", "SLURM_PROCID": "3"}


def test_groups_can_share_a_node_and_one_group_can_span_several_nodes():
    assert place_groups(4, 2, 1, "4567", 2) == [
        GroupPlacement(2, 1, 0, ("4", "5")),
        GroupPlacement(3, 1, 0, ("6", "7")),
    ]
    assert [place_groups(2, 4, rank, "", 1)[0][:3] for rank in range(4)] == [
        (0, 2, 0),
        (0, 2, 1),
        (1, 2, 0),
        (1, 2, 1),
    ]


@pytest.mark.parametrize(
    "options",
    [
        "--replicas 3 --nnodes 2 --node-rank 0 --master-addr a",
        "--replicas 2 --nnodes 2 --node-rank 2 --master-addr a",
        "--replicas 2 --nnodes 2 --master-addr a",
        "--replicas 2 --nnodes 2 --node-rank 0",
        "--replicas 2 --nnodes 2 --node-rank 0 --rdzv-endpoint a",
        "--replicas 2 --nnodes 1:2",
        "--replicas 2 --on-agent-death keep",
        "--replicas 0",
    ],
)
def test_invalid_option_combinations_with_replicas_raise_a_usage_error(options, monkeypatch):
    monkeypatch.setattr(devices, "visible_gpus", lambda _: list("0123"))
    with pytest.raises(UsageError):
        build_plan(parse([*options.split(), __file__], {}), {})


def test_each_group_gets_its_own_gpus_and_inherits_the_launchers_options(monkeypatch):
    monkeypatch.setattr(devices, "visible_gpus", lambda _: list("4567"))
    line = parse(
        [
            "--replicas=2",
            "--nproc-per-node=gpu",
            "--re=3",
            "--max-restarts=3",
            "-m",
            "app",
            "--",
            "--",
            "--x",
        ],
        {},
    )
    job = build_plan(line, {})
    assert group_variables(job, job.placements[1], LIGHTHOUSE, {})["CUDA_VISIBLE_DEVICES"] == "6,7"
    group = group_plan(job, job.placements[1], LIGHTHOUSE)
    assert (group.nproc_per_node, group.max_restarts, group.logs_specs.redirects) == (2, 3, 3)


@pytest.mark.parametrize(
    ("options", "gpus", "expected", "are_shared"),
    [
        ("--replicas=2", "0", ["0", "0"], True),
        ("--replicas=2 --nproc-per-node=2", "0", ["0", "0"], True),
        ("--replicas=3 --nproc-per-node=gpu", "01", ["0", "1", "0"], True),
        ("--replicas=2 --nproc-per-node=3", "0123", ["0,1,2", "3,0,1"], True),
        ("--replicas=2", "01234", ["0,1", "2,3"], False),
    ],
)
def test_groups_share_gpus_only_if_those_are_too_few_and_nccl_then_sees_separate_hosts(
    monkeypatch, options, gpus, expected, are_shared
):
    monkeypatch.setattr(devices, "visible_gpus", lambda _: list(gpus))
    job = build_plan(parse([*options.split(), __file__], {}), {})
    groups = [group_variables(job, placement, LIGHTHOUSE, {}) for placement in job.placements]
    assert [group["CUDA_VISIBLE_DEVICES"] for group in groups] == expected
    hosts = {group["NCCL_HOSTID"] for group in groups if "NCCL_HOSTID" in group}
    assert len(hosts) == (len(groups) if are_shared else 0)


@pytest.mark.parametrize(
    ("workers", "visible_devices", "expected"),
    [
        ("2", "4,5,6,7", ["4,5", "6,7"]),
        ("gpu", "GPU-a,GPU-b,GPU-c,GPU-d", ["GPU-a,GPU-b", "GPU-c,GPU-d"]),
        ("2", "0", [None, None]),
        ("2", "-1", [None, None]),
    ],
)
def test_without_nvml_cuda_visible_devices_is_split_among_the_groups_if_it_lists_enough_gpus(
    monkeypatch, tmp_path, workers, visible_devices, expected
):
    """If there are fewer GPUs than workers, the groups get no ``CUDA_VISIBLE_DEVICES`` of their own."""
    monkeypatch.setattr(devices, "NVML", str(tmp_path / "missing"))
    monkeypatch.setattr(devices, "AMD_TOPOLOGY_DIR", tmp_path / "missing")
    environment = {"CUDA_VISIBLE_DEVICES": visible_devices}
    job = build_plan(parse(["--replicas=2", f"--nproc-per-node={workers}", __file__], {}), environment)
    groups = [group_variables(job, placement, LIGHTHOUSE, environment) for placement in job.placements]
    assert ([group.get("CUDA_VISIBLE_DEVICES") for group in groups], job.nproc_per_node) == (expected, 2)


def test_under_slurm_the_task_id_determines_the_group_and_the_node_rank_within_it():
    line = parse(["--replicas=2", "--from-slurm", "--rdzv-endpoint=head", __file__], SLURM)
    job = build_plan(line, SLURM)
    assert (job.run_id, job.external_lighthouse, job.placements[0][:3]) == (
        "slurm-9.0",
        LIGHTHOUSE,
        (1, 2, 1),
    )
    assert group_plan(job, job.placements[0], LIGHTHOUSE).forward_signals == "USR1"


def test_training_progress_resets_the_restart_count_only_if_max_restarts_is_not_given():
    jobs = [
        build_plan(parse(["--replicas=2", *more, __file__], {}), {}) for more in ([], ["--max-restarts=3"])
    ]
    assert [(job.max_restarts, job.resets_restarts) for job in jobs] == [(3, True), (3, False)]


def test_the_quorum_timeout_is_passed_to_each_agent_as_its_rendezvous_connect_timeout():
    """Agents then tolerate an outage of the coordination server for as long as their workers do."""
    options = [
        "--replicas=2",
        "--from-slurm",
        "--rdzv-endpoint=head",
        "--rdzv-conf=join_timeout=7",
        __file__,
    ]
    environment = SLURM | {"PROCGUARD_QUORUM_TIMEOUT_SEC": "900"}
    line = parse(options, environment)
    job = build_plan(line, environment)
    conf = group_plan(job, job.placements[0], LIGHTHOUSE).rdzv_configs
    assert {key: float(value) for key, value in conf.items()} == {"connect_timeout": 900, "join_timeout": 7}
