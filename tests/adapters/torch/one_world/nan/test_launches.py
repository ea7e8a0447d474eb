"""Three ranks on several nodes, with default settings."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

pytest.importorskip("torch")

from procguard.agent.group.wait_log import WAIT_LOG_INTERVAL_S
from procguard.cli.stored_report import stored_report
from procguard.snapshots.directory import CheckpointDirectory
from tests.harness.job import TORCHRUN
from tests.harness.ports import master_port, reserve_ports

pytestmark = pytest.mark.slow
SCRIPT = Path(__file__).with_name("script.py")


def launch(job, *arguments):
    options = (
        "--nnodes=2",
        "--checkpoint-dir=run",
        "--master-addr=127.0.0.1",
        f"--master-port={master_port()}",
    )
    nodes = [
        job.launch(
            SCRIPT, *options, f"--node-rank={node}", f"--nproc-per-node={2 - node}", arguments=arguments
        )
        for node in range(2)
    ]
    first, second = (each.finish() for each in nodes)
    print(first, second)
    return first


@pytest.mark.subset("3")
@pytest.mark.parametrize("step", [3, 20])
def test_a_transient_nan_ends_with_the_weights_of_a_fault_free_run(job, step):
    output = launch(job, "once", step)
    job.launch(
        SCRIPT, "--standalone", "--nproc-per-node=3", arguments=("never", 0), launcher=TORCHRUN
    ).finish()
    assert len({(job.directory / name).read_text() for name in ("never-0", "once-0", "once-2")}) == 1
    assert f"the weights became NaN at step {step}" in output and "differ" not in output
    assert "1 failure" in output.splitlines()[-1] and "NaN" not in output.splitlines()[-1]


@pytest.mark.release
def test_a_nan_that_returns_is_named_with_the_last_finite_checkpoint(job):
    last_line = launch(job, "always", 10).splitlines()[-1]
    assert "Finished at step 20" in last_line and "1 failure" in last_line
    for text in last_line, stored_report(str(job.directory / "run"), as_json=False, as_html=False):
        found = re.search(
            r"NaN at step 10, also when .* finite checkpoint is \S+step-(\d+)", " ".join(text.split())
        )
        assert not CheckpointDirectory(job.directory / "run").merits(int(found[1])).non_finite


def launch_with_spare(job, *arguments):
    job.write("hold")
    options = "--nnodes=3", "--checkpoint-dir=run", "--local-addr=127.0.0.1"
    options += (f"--rdzv-conf=lighthouse_port={reserve_ports()}",)
    nodes = [job.launch(SCRIPT, *options, arguments=arguments) for _ in range(4)]
    # If the spare's first line is about a slow lighthouse, its next one comes a whole interval later.
    within_s = job.deadline_s + WAIT_LOG_INTERVAL_S
    job.until(lambda: any("is a spare" in node.output for node in nodes), within_s=within_s)
    (job.directory / "hold").unlink()
    assert [node.wait(600) for node in nodes] == [0] * 4, job.logs()
    return "".join(node.output for node in nodes)


@pytest.mark.release
@pytest.mark.parametrize("wrapper", [(), ("fsdp2",)], ids=["ddp", "fsdp2"])
def test_a_spare_replaces_the_node_whose_own_gradients_are_nan(job, wrapper):
    assert "because its own gradients were NaN" in launch_with_spare(job, "node", 10, *wrapper)
    arguments = "never", 0, *wrapper
    job.launch(SCRIPT, "--standalone", "--nproc-per-node=3", arguments=arguments, launcher=TORCHRUN).finish()
    assert (job.directory / "node-0").read_text() == (job.directory / "never-0").read_text()


@pytest.mark.release
def test_a_nan_that_follows_its_rank_to_the_spare_clears_the_node(job):
    output = launch_with_spare(job, "always", 10)
    assert (
        "rank 2 failed on every node" in output and "also when it was repeated. Training continues" in output
    )
