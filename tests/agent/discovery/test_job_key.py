"""Access to the checkpoint directory is the credential of a job. Real launchers, mostly without PyTorch."""

from __future__ import annotations

import getpass
import json
import socket
import sys
from importlib.metadata import version

import pytest

from procguard.lighthouse.lease import read_lease
from procguard.wire.lease_record import JOB_KEY_FILE
from tests.agent.discovery.test_hosting_jobs import (
    REPLICA,
    WORKER,
    assert_exact,
    await_steps,
    finish,
    host_among,
    procguard,
)
from tests.compatibility.release import LATEST, unpack
from tests.harness.ports import master_port, reserve_ports
from tests.harness.training import Training
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.slow

SENDER = f"{getpass.getuser()} on {socket.gethostname()}"
OPEN = "Any process that can reach the lighthouse"
ARGUMENTS = "job", "0.5"


def options(nodes=2, replicas=2):
    port = reserve_ports()
    mode = (
        [f"--replicas={replicas}", f"--master-port={port}"]
        if replicas
        else [f"--rdzv-conf=lighthouse_port={port}"]
    )
    return *mode, f"--nnodes={nodes}", "--checkpoint-dir=shared", "--local-addr=127.0.0.1"


def public_variables(job):
    """Return what any client can learn about the job from its address."""
    job.until((job.directory / "shared" / JOB_KEY_FILE).exists)
    address = read_lease(job.directory / "shared").address
    status = json.loads(procguard("status", "--json", f"--lighthouse={address}").stdout)
    return {
        "PROCGUARD_LIGHTHOUSE": address,
        "PROCGUARD_JOB_ID": status["jobs"][0]["job_id"],
        "REPLICA_GROUP_ID": 7,
    }


@pytest.mark.subset("2")
@pytest.mark.parametrize("count", [1, 2])
def test_only_a_replica_with_the_directory_joins_and_the_console_names_it(job, tmp_path, count):
    nodes = [job.launch(REPLICA, *options(count), arguments=ARGUMENTS) for _ in range(count)]
    await_steps(tmp_path, 2)
    variables = public_variables(job)
    outsider = job.spawn(
        sys.executable, "train.py", "other", "-9", PROCGUARD_CONNECT_TIMEOUT_SEC=2, **variables
    )
    assert outsider.wait() != 0
    outsider.expect("admits only its own job")
    job.spawn(sys.executable, "train.py", *ARGUMENTS, PROCGUARD_CHECKPOINT_DIR="shared", **variables)
    await_steps(tmp_path, 3)
    for node in nodes:
        node.expect(r"Replica 7 \(process \d+ on .*\) has joined, but this launch did not start it")
    assert OPEN not in finish(tmp_path, nodes)
    assert not job.lines("other.steps")
    assert_exact(tmp_path, 0.5)


@pytest.mark.release
@pytest.mark.parametrize("count", [1, 2])
def test_kill_works_with_the_directory_but_not_with_a_copy(job, tmp_path, count):
    nodes = [job.launch(REPLICA, *options(count), arguments=ARGUMENTS) for _ in range(count)]
    await_steps(tmp_path, 2)
    job.until((tmp_path / "shared" / JOB_KEY_FILE).exists)
    job.spawn("cp", "-r", "shared", "copy").wait()
    rejected = procguard("kill", f"--checkpoint-dir={tmp_path / 'copy'}", "--timeout=1", "0")
    assert rejected.returncode and "If it is a copy" in rejected.stderr
    assert procguard("kill", f"--checkpoint-dir={tmp_path / 'shared'}", "1").returncode == 0
    nodes[0].expect(f"replica 1 .*{SENDER}")
    await_steps(tmp_path, 2)
    finish(tmp_path, nodes)
    assert_exact(tmp_path, 0.5)


def test_drain_stops_all_nodes_of_one_world_and_its_spare(job, tmp_path):
    nodes = [job.launch(WORKER, *options(replicas=0), NODE=name) for name in "ab"]
    job.until(lambda: len(job.lines("rounds")) == 2)
    nodes.append(job.launch(WORKER, *options(replicas=0), NODE="spare"))
    nodes[2].expect("spare")
    result = procguard("drain", f"--checkpoint-dir={tmp_path / 'shared'}", "--whole-job", "--reason=upgrade")
    assert result.returncode == 0, result.stderr
    assert job.wait(nodes) == [143] * 3, job.logs()
    for node in nodes:
        node.expect(f"Stopping the job at the request of {SENDER}: upgrade")


@pytest.mark.release
def test_a_drained_pytorch_job_with_an_added_replica_resumes_with_the_right_weights(tmp_path):
    with Training(tmp_path) as job:
        nodes = [job.node(*options()) for _ in range(2)]
        job.await_steps(2)
        job.spawn(sys.executable, "train.py", PROCGUARD_CHECKPOINT_DIR="shared", **public_variables(job))
        job.await_steps(3)
        first_key = read_lease(tmp_path / "shared").key
        assert procguard("drain", f"--checkpoint-dir={tmp_path / 'shared'}", "--whole-job").returncode == 0
        assert job.wait(nodes) == [143, 143], job.logs()
        nodes[1].expect(f"is stopping the job: requested by {SENDER}")
        nodes = [job.node(*options()) for _ in range(2)]
        job.await_steps(2)
        assert read_lease(tmp_path / "shared").key not in ("", first_key)
        job.finish(nodes, ranks=2)


CHECKPOINTED = """
import time, torch
from procguard.adapters.torch import Checkpointer
torch.distributed.init_process_group("gloo")
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))
optimizer = torch.optim.SGD(model.parameters(), lr=0.0)
with Checkpointer(None, model, optimizer, snapshot_every=1000) as checkpointer:
    for step in range(10**6):
        model(torch.ones(2)).sum().backward()
        optimizer.step()
        with open("steps", "a") as file:
            print(step + 1, file=file)
        time.sleep(0.2)
        checkpointer.end_step()
"""


@pytest.mark.release
def test_drain_saves_the_last_step_of_one_world(job, tmp_path):
    nodes = [job.launch(CHECKPOINTED, *options(replicas=0)) for _ in range(2)]
    job.until(lambda: len(job.lines("steps")) > 10, within_s=LONG_DEADLINE_S)
    result = procguard("drain", f"--checkpoint-dir={tmp_path / 'shared'}", "--whole-job")
    assert job.wait(nodes) == [143, 143], job.logs()
    report = json.loads(procguard("report", str(tmp_path / "shared"), "--json").stdout)
    assert report["checkpoints"][-1]["step"] == int(job.lines("steps")[-1])
    assert report["versions"]["PyTorch"].startswith(version("torch"))
    assert f"checkpoint has step {job.lines('steps')[-1]}\n" in result.stdout, job.logs()
    for node in nodes:
        node.expect("Stopped at step")


@pytest.mark.release
def test_drain_of_the_whole_job_accepts_only_a_replica_of_that_job(job, tmp_path):
    script = REPLICA.replace("while True:", "while not manager.should_stop():")
    nodes = [job.launch(script, *options(), arguments=ARGUMENTS) for _ in range(2)]
    await_steps(tmp_path, 2)
    command = "drain", f"--checkpoint-dir={tmp_path / 'shared'}", "--whole-job"
    assert "'7' would have no effect" in procguard(*command, "7").stderr
    result = procguard(*command, "1")
    assert (result.returncode, job.wait(nodes)) == (0, [143, 143]), result.stderr + job.logs()


@pytest.mark.release
def test_drain_outlasts_a_takeover_and_the_crash_of_a_drained_replica(job, tmp_path):
    crash = "if os.path.exists('crashed'): break\n        Path('crashed').touch(); os._exit(1)"
    script = REPLICA.replace("while True:", f"while True:\n    if manager.should_stop():\n        {crash}")
    nodes = [job.launch(script, *options(), arguments=ARGUMENTS) for _ in range(2)]
    await_steps(tmp_path, 2)
    nodes.remove(host := host_among(nodes))
    host.lose()
    result = procguard("drain", f"--checkpoint-dir={tmp_path / 'shared'}", "--whole-job")
    assert (result.returncode, job.wait(nodes)) == (0, [143]), result.stderr + job.logs()


@pytest.mark.release
def test_a_spare_joins_after_the_key_was_deleted(job, tmp_path):
    nodes = [job.launch(REPLICA, *options(), arguments=ARGUMENTS) for _ in range(2)]
    await_steps(tmp_path, 2)
    (tmp_path / "shared" / JOB_KEY_FILE).unlink()
    nodes.append(job.launch(REPLICA, *options(), arguments=ARGUMENTS))
    nodes[2].expect("waits as a spare")
    finish(tmp_path, nodes)


@pytest.mark.release
def test_a_job_with_a_fixed_address_says_once_that_it_is_open(job, tmp_path):
    common = "--replicas=2", "--nnodes=2", "--master-addr=127.0.0.1", f"--master-port={master_port()}"
    nodes = [job.launch(REPLICA, *common, f"--node-rank={rank}", arguments=ARGUMENTS) for rank in range(2)]
    await_steps(tmp_path, 2)
    assert finish(tmp_path, nodes).count(OPEN) == 1


@pytest.mark.release
def test_a_script_can_still_use_an_open_lighthouse_of_its_own(job, tmp_path):
    port = reserve_ports()
    job.spawn(sys.executable, "-m", "procguard.lighthouse.cli", f"--port={port}", "--state-dir=own").expect(
        "listening"
    )
    script = REPLICA.replace("size=1", f"size=1, lighthouse_addr='127.0.0.1:{port}'")
    nodes = [job.launch(script, *options(replicas=0), arguments=ARGUMENTS, REPLICA_ID="a") for _ in range(2)]
    await_steps(tmp_path, 1)
    assert_exact(tmp_path, 0.5)
    assert [node.poll() for node in nodes] == [None, None]


@pytest.mark.release
def test_trainers_of_the_last_release_run_with_the_key(job, tmp_path, tmp_path_factory):
    source = unpack(LATEST, tmp_path_factory.mktemp("release"))
    command = "--no-python", "env", f"PYTHONPATH={source}", sys.executable
    script = f"import procguard; assert procguard.__file__.startswith({str(source)!r})\n{REPLICA}"
    nodes = [job.launch(script, *options(), *command, arguments=ARGUMENTS) for _ in range(2)]
    await_steps(tmp_path, 2)
    assert read_lease(tmp_path / "shared").key
    finish(tmp_path, nodes)
    assert_exact(tmp_path, 0.5)


def test_a_running_job_of_the_last_release_stays_open_through_a_takeover(job, tmp_path, tmp_path_factory):
    source = unpack(LATEST, tmp_path_factory.mktemp("release"))
    old = job.launch(REPLICA, *options(), arguments=ARGUMENTS, PYTHONPATH=source)
    job.until(lambda: read_lease(tmp_path / "shared"))
    new = job.launch(REPLICA, *options(), arguments=ARGUMENTS)
    await_steps(tmp_path, 2)
    assert host_among([old, new]) is old
    old.lose()
    new.expect("Took over the lighthouse")
    replacement = job.launch(REPLICA, *options(), arguments=ARGUMENTS, PYTHONPATH=source)
    await_steps(tmp_path, 2)
    assert not read_lease(tmp_path / "shared").key
    finish(tmp_path, [new, replacement])
    assert_exact(tmp_path, 0.5)


def test_no_argument_reaches_the_directory_or_a_client_without_the_key(job, tmp_path):
    for name in "ab":
        job.launch(WORKER, *options(replicas=0), arguments=("--hub_token", "hf_secret"), NODE=name)
    job.until(lambda: len(job.lines("rounds")) == 2)
    address = read_lease(tmp_path / "shared").address
    status = procguard("status", "--json", f"--lighthouse={address}")
    assert status.returncode == 0 and "hf_secret" not in status.stdout
    job.kill()
    assert not any(
        b"hf_secret" in path.read_bytes() for path in tmp_path.glob("shared/**/*") if path.is_file()
    )
