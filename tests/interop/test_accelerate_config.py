"""``--accelerate-config`` gives the workers what ``accelerate launch`` gives them."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import pytest

from procguard.agent.command_line import accelerate_config
from procguard.agent.command_line.accelerate_config import Translation, option_defaults
from procguard.agent.command_line.options import parse
from procguard.errors import UsageError
from tests.adapters.torch.one_world.worlds import VARIABLES, results_in, with_deepspeed
from tests.harness.ports import master_port

SCRIPT = Path(__file__).with_name("accelerate_script.py")
ACCELERATE = (sys.executable, "-m", "accelerate.commands.launch")
TIMEOUT_S = 300
BF16 = {"distributed_type": "NO", "mixed_precision": "bf16", "num_processes": 1, "use_cpu": True}
DEEPSPEED = {
    "distributed_type": "DEEPSPEED",
    "mixed_precision": "bf16",
    "num_processes": 3,
    "deepspeed_config": {"zero_stage": 2, "gradient_accumulation_steps": 2, "gradient_clipping": 0.5},
}
FSDP = {
    "distributed_type": "FSDP",
    "mixed_precision": "bf16",
    "num_processes": 4,
    "fsdp_config": {"fsdp_version": 2, "fsdp_auto_wrap_policy": "SIZE_BASED_WRAP", "fsdp_min_num_params": 7},
}
CLUSTER = Translation(num_processes=16, num_machines=2, machine_rank=1, main_process_ip="first")
ADDRESS = {"nnodes": 2, "node_rank": 1, "master_addr": "first", "master_port": 29500}


def config_file(job, settings, name="config.yaml"):
    pytest.importorskip("accelerate")
    return job.write(name, json.dumps(settings))


def reference(job, settings, **keywords):
    (directory := job.directory / "reference").mkdir()
    options = "--config_file", config_file(job, settings), "--main_process_port", master_port()
    assert (
        job.launch(SCRIPT, *options, launcher=ACCELERATE, cwd=directory, **keywords).wait(TIMEOUT_S) == 0
    ), job.logs()
    return results_in(directory, settings["num_processes"])


@pytest.mark.release
@pytest.mark.parametrize("settings", [BF16, DEEPSPEED], ids=["bf16", "deepspeed"])
def test_a_job_ends_with_the_weights_of_accelerate_launch_through_a_kill(settings, job):
    variables = with_deepspeed() if settings is DEEPSPEED else VARIABLES
    expected = reference(job, settings, **variables)
    assert expected[0]["precision"] == "bf16"
    assert (expected[0]["engine"] == "DeepSpeedEngine") == (settings is DEEPSPEED)
    options = "--accelerate-config=config.yaml", "--checkpoint-dir=run", "--warm-restart"
    launcher = job.launch(SCRIPT, *options, FAULTS="SIGKILL:2", **variables)
    assert launcher.wait(TIMEOUT_S) == 0 and "Resuming from" in launcher.output, job.logs()
    assert results_in(job.directory, settings["num_processes"]) == expected


@pytest.mark.release
def test_two_nodes_get_the_fsdp_settings_and_meet_at_the_address_in_their_files(job):
    expected = reference(job, FSDP, arguments=["settings"])
    assert expected[0]["FSDP_MIN_NUM_PARAMS"] == "7"
    cluster = FSDP | {"num_machines": 2, "main_process_ip": "127.0.0.1", "main_process_port": master_port()}
    files = [config_file(job, cluster | {"machine_rank": rank}, f"{rank}.yaml") for rank in (0, 1)]
    nodes = [job.launch(SCRIPT, "--accelerate-config", file, arguments=["settings"]) for file in files]
    assert job.wait(nodes) == [0, 0], job.logs()
    assert results_in(job.directory, 4) == expected


@pytest.mark.release
def test_a_rehearsal_applies_the_file(job):
    """The script's bfloat16 batches fail in float32."""
    options = "--rehearse", "--checkpoint-dir=run", "--accelerate-config", config_file(job, BF16)
    assert job.launch(SCRIPT, *options, **VARIABLES).wait(TIMEOUT_S) == 0, job.logs()


@pytest.mark.release
@pytest.mark.parametrize(
    ("use", "options", "lines"),
    [
        ("Accelerator()", [], 1),
        ("Accelerator", [], 0),
        ("Accelerator()", ["--accelerate-config=config.yaml"], 0),
    ],
)
def test_an_ignored_default_file_is_named_once(use, options, lines, job):
    (job.directory / "accelerate").mkdir()
    config_file(job, BF16).rename(job.directory / "accelerate/default_config.yaml")
    config_file(job, BF16)
    launcher = job.launch(
        f"from accelerate import Accelerator\n{use}\n{use}", *options, HF_HOME=job.directory
    )
    assert launcher.wait() == 0 and launcher.output.count("default_config.yaml") == lines, job.logs()


@pytest.mark.integration
def test_accelerate_translates_the_file(job):
    line = parse(["--accelerate-config", str(config_file(job, FSDP)), "train.py"], {})
    line, variables = accelerate_config.apply(line, os.environ)
    assert line.options["nproc_per_node"] == 4
    assert (variables["FSDP_VERSION"], variables["ACCELERATE_MIXED_PRECISION"]) == ("2", "bf16")


@pytest.mark.release
@pytest.mark.parametrize(
    ("settings", "error"),
    [
        (None, "not a mapping"),
        ({"distributed_type": "XLA"}, "XLA is not supported"),
        (BF16 | {"mixed_precision": False}, "needs quotes"),
        (BF16 | {"typo": 1}, "unknown keys"),
    ],
)
def test_an_unsupported_file_is_rejected_before_any_worker_starts(settings, error, job):
    launcher = job.launch("print('a worker')", "--accelerate-config", config_file(job, settings))
    assert launcher.wait() == 2 and error in launcher.output and "a worker" not in launcher.output


def test_a_missing_file_is_rejected():
    with pytest.raises(UsageError, match="--accelerate-config 'missing': no such file"):
        accelerate_config.apply(parse(["--accelerate-config=missing", "train.py"], {}), {})


@pytest.mark.parametrize(
    ("option", "expected"),
    [
        ("--tee=3", ADDRESS | {"nproc_per_node": 8}),
        ("--nproc-per-node=1", ADDRESS),
        ("--replicas=4", ADDRESS | {"nproc_per_node": 4}),
        ("--checkpoint-dir=run", {"nnodes": 2, "nproc_per_node": 8}),
        ("--standalone", {"nproc_per_node": 8}),
        ("--nnodes=1", {"nproc_per_node": 8}),
    ],
)
def test_the_file_fills_in_only_what_the_command_leaves_open(option, expected):
    assert option_defaults(parse([option, "train.py"], {}), CLUSTER) == expected


def test_new_options_leave_earlier_abbreviations_working():
    options = parse(["--a", "--keep", "5", "train.py"], {}).options
    assert (options["auto_prepare"], options["keep_checkpoints"]) == (True, 5)
