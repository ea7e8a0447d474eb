"""The seeds of ``python -m stress.nemesis --nodes``."""

from __future__ import annotations

import subprocess
import sys

import pytest

from stress.nemesis import network
from stress.nemesis.__main__ import main
from stress.nemesis.hosts import REPOSITORY
from stress.nemesis.node_loss.job import lighthouse_host
from stress.nemesis.node_loss.schedule import make_node_plan
from stress.nemesis.plan import Feature, Settings
from stress.nemesis.results import command_for

PLANS = [make_node_plan(seed, Settings()) for seed in range(1, 21)]


@pytest.mark.parametrize(("is_world", "sizes"), [(False, {2, 3, 4}), (True, {2, 3})])
def test_twenty_seeds_lose_each_node_and_the_successor_with_every_kind_of_replacement(is_world, sizes):
    plans = [plan for plan in PLANS if (plan.layout.replicas == 1) is is_world]
    victims = [[fault.split(":")[0] for fault in plan.faults] for plan in plans]
    assert {plan.layout.nodes for plan in plans} == sizes
    assert {name for names in victims for name in names} == {
        "host",
        *(f"other{n}" for n in range(1, max(sizes))),
    }
    assert ["host", "host"] in victims
    assert {fault.split(":")[1] for plan in plans for fault in plan.faults} == {"spare", "later", "none"}


def test_every_seed_leaves_enough_nodes_to_finish():
    for plan in PLANS:
        left = plan.layout.nodes - sum(fault.endswith(":none") for fault in plan.faults)
        assert left >= (1 if Feature.ELASTIC in plan.features else plan.layout.span)


def test_the_printed_command_repeats_the_seed(capsys):
    assert command_for(PLANS[2]) == "python -m stress.nemesis --nodes --seed=3"
    assert main(["--nodes", "--seed=3", "--dry-run"]) == 0
    assert capsys.readouterr().out == "seed 3, 3x1-3n: host:none host:none\n"


def test_the_host_is_read_from_the_newest_complete_lease_record(tmp_path):
    assert lighthouse_host(tmp_path) is None
    (tmp_path / ".procguard-lease").mkdir()
    for number, text in enumerate(['{"host": "node-0"}', '{"host": "node-1"}', ""], 9):
        (tmp_path / ".procguard-lease" / f"{number:012d}.json").write_text(text)
    assert lighthouse_host(tmp_path) == "node-1"


@pytest.mark.release
def test_a_job_finishes_with_the_reference_weights_after_losing_the_node_that_hosts_the_lighthouse():
    pytest.importorskip("torch")
    try:
        network.check_support()
    except network.NetworkError as error:
        pytest.skip(f"needs root and iproute2: {error}")
    command = [sys.executable, "-m", "stress.nemesis", "--nodes", "--seed=1", "--max-stall=120"]
    done = subprocess.run(command, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
