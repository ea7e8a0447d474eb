"""Checkpointing and resuming of training jobs that run as separate processes, one per rank.

A checkpoint is stored on disk. A snapshot is a copy of the training state in the memory of a node, where a
snapshot keeper holds it across restarts. The lighthouse is the server that coordinates replicas, and
``procguard-run`` is ProcGuard's replacement for torchrun. Most tests also compare the result with plain
PyTorch training.
"""

from __future__ import annotations

import os
import re
import signal
from contextlib import ExitStack, closing
from pathlib import Path

import pytest
from click.testing import CliRunner

pytest.importorskip("torch")

import torch
from torch.distributed.checkpoint.format_utils import dcp_to_torch_save

from benchmarks.fleet import lighthouse
from procguard.main import main
from procguard.snapshots.server import writer
from procguard.snapshots.server.core import SnapshotServer
from procguard.snapshots.slots import snapshots_in
from tests.adapters.torch.checkpointing import trainer
from tests.adapters.torch.checkpointing.runs import Runs, exported
from tests.adapters.torch.jobs import require_fsdp2
from tests.harness.forkserver import ForkServer
from tests.harness.waiting import LONG_DEADLINE_S
from tests.lighthouse.running import PATIENT

pytestmark = pytest.mark.slow

MODES = pytest.mark.parametrize(
    "mode", [(), ("--fsdp",), ("--checkpointer",), ("--checkpointer", "--fsdp")], ids=" ".join
)


@pytest.fixture(scope="module")
def forkserver():
    with closing(ForkServer(trainer.__name__)) as forkserver:
        yield forkserver


@pytest.fixture
def runs(forkserver, tmp_path):
    runs = Runs(forkserver, tmp_path)
    yield runs
    runs.close()


@pytest.fixture
def make_keeper(monkeypatch):
    """Yield a function that creates the snapshot keeper of one node."""
    monkeypatch.setattr(writer, "GRACE_S", 0.1)
    with ExitStack() as stack:
        yield lambda: stack.enter_context(closing(SnapshotServer()))


@pytest.mark.subset("--fsdp")
@MODES
def test_a_killed_job_resumes_from_a_snapshot_and_loses_at_most_two_steps(runs, make_keeper, mode):
    keepers = [make_keeper()] * 2
    runs.wait(runs.start(*mode, "--faults", "7:1:SIGKILL", keepers=keepers, snapshot_every=1))
    assert runs.checkpoints.steps() == []
    runs.run(*mode, keepers=keepers, snapshot_every=1)
    assert runs.starts()[1] >= 6
    runs.assert_trained(12)


@pytest.mark.subset("--checkpointer --fsdp")
@MODES
def test_a_job_stopped_by_sigusr1_resumes_from_its_checkpoint_with_a_different_world_size(runs, mode):
    runs.run(*mode, "--faults", "3:1:SIGUSR1", code=143)
    assert runs.events("finished") == []
    (stopped,) = runs.checkpoints.steps()
    runs.run(*mode, "--steps", "8", ranks=3)
    runs.run(*mode[:1] if "--checkpointer" in mode else (), ranks=1)
    assert runs.starts() == [0, stopped, 8]
    runs.assert_trained(12)


@pytest.mark.subset("--checkpointer")
@pytest.mark.parametrize("mode", [(), ("--checkpointer",)], ids=" ".join)
def test_ctrl_c_on_one_rank_makes_all_ranks_save_and_raise_keyboard_interrupt(runs, mode):
    runs.run(*mode, "--faults", "3:1:SIGINT", code=-signal.SIGINT)
    (saved,) = runs.checkpoints.steps()
    assert saved in (3, 4)
    runs.assert_trained(saved)


@pytest.mark.release
@pytest.mark.parametrize("difference", ["keys", "values", "local"])
def test_optimizer_state_that_differs_between_ranks_returns_to_the_rank_that_saved_it(runs, difference):
    for steps in ("3", "6"):
        runs.run("--divided", difference, "--steps", steps)
    model, data = trainer.setup()
    optimizer, expected = torch.optim.SGD(model.parameters(), 0.05, 0.9), []
    for step in range(6):
        inputs, targets = trainer.batch_of(data, step)
        optimizer.zero_grad()
        (loss := torch.nn.functional.mse_loss(model(inputs), targets)).backward()
        optimizer.step()
        expected.append(loss.item())
    losses = [event["loss"] for event in runs.events("step") if event["rank"] == 0]
    assert losses == pytest.approx(expected, rel=1e-12)
    assert "state of another rank" not in runs.logs()
    runs.run("--divided", difference, "--steps", "7", ranks=1)
    assert "state of another rank" in runs.logs()


@pytest.mark.release
def test_a_restart_with_fewer_ranks_reports_the_snapshot_that_it_cannot_use(runs, make_keeper):
    keepers = [make_keeper()] * 2
    runs.wait(runs.start("--faults", "7:1:SIGKILL", keepers=keepers, snapshot_every=1))
    runs.run("--steps", "1", ranks=1, keepers=keepers)
    assert re.search("Going back from step [67] to step 0", runs.logs())


def plain_losses(steps, bias=0):
    """Yield the loss of each step of plain PyTorch training."""
    model, data = trainer.setup(width=12)
    model[0].bias.detach().add_(bias)
    optimizer = torch.optim.AdamW(model.parameters(), 0.01)
    for step in range(steps):
        inputs, targets = trainer.batch_of(data, step)
        optimizer.zero_grad()
        (loss := torch.nn.functional.mse_loss(model(inputs), targets)).backward()
        optimizer.step()
        yield pytest.approx(loss.item(), rel=1e-10)


def losses(runs, rank):
    return [event["loss"] for event in runs.events("step") if event["rank"] == rank]


@pytest.mark.release
@pytest.mark.filterwarnings("ignore:torch.distributed is (disabled|unavailable)")
def test_losses_match_plain_pytorch_when_resuming_across_tp_fsdp_hsdp_and_unsharded_layouts(runs):
    require_fsdp2()
    for index, (layout, ranks) in enumerate([("tp+fsdp", 4), ("hsdp", 4), ("tp", 2), ("plain", 1)], 1):
        runs.run(f"--layout={layout}", f"--steps={2 * index}", ranks=ranks)
    assert losses(runs, 0) == list(plain_losses(8))
    dcp_to_torch_save(runs.checkpoints.dir_of(6), runs.directory / "tp.pt")
    expected = torch.load(runs.directory / "tp.pt", weights_only=True)["model"]
    torch.testing.assert_close(exported(runs.checkpoints.path, "--step=6"), expected, rtol=0, atol=0)


def test_each_pipeline_stage_restores_its_own_weights_and_a_different_world_size_is_rejected(runs):
    """The stages have the same state dict keys and shapes, but different values."""
    for steps in (2, 4):
        runs.run("--layout=stages", f"--steps={steps}")
    assert losses(runs, 1) == list(plain_losses(4, bias=1))
    runs.run("--layout=stages", ranks=1, code=2)


@pytest.mark.release
def test_a_job_resumes_from_checkpoints_when_scaled_from_one_replica_to_two_and_back(runs):
    runs.run("--fsdp", "--steps", "4")
    with lighthouse(*PATIENT) as address:
        job = {"PROCGUARD_LIGHTHOUSE": address, "NUM_REPLICA_GROUPS": 2}
        replicas = [
            runs.start("--fsdp", "--steps", "9", environ=job | {"REPLICA_GROUP_ID": each}, checkpoint_every=3)
            for each in range(2)
        ]
        assert runs.wait(replicas[0] + replicas[1]) == [0] * 4, runs.logs()
    assert runs.checkpoints.steps() == [9, 6, 4]
    runs.run(ranks=1)
    assert runs.starts() == [0, 4, 4, 9]
    runs.assert_trained(12)


@pytest.mark.release
def test_after_all_replicas_crash_the_one_that_had_diverged_does_not_resume_its_own_state(runs, make_keeper):
    keepers = [[make_keeper()] * 2 for _ in range(3)]
    options = {"check_state_every": 4, "snapshot_every": 1, "checkpoint_every": 5}
    with lighthouse(*PATIENT) as address:
        job = {"PROCGUARD_LIGHTHOUSE": address, "NUM_REPLICA_GROUPS": 3}
        for replica, words in enumerate([["--corrupt-at=4"], [], []]):
            environ = job | {"REPLICA_GROUP_ID": replica}
            runs.start(*words, "--faults=8:*:hang", keepers=keepers[replica], environ=environ, **options)
        runs.until(lambda: len(runs.events("hang")) == 6 and runs.checkpoints.steps())
        runs.kill()
    runs.run(keepers=keepers[0])
    assert runs.starts()[-1] == 5
    runs.assert_trained(12)


@pytest.mark.release
def test_the_error_about_different_final_weights_names_the_replica_that_had_diverged(runs):
    with lighthouse(*PATIENT) as address:
        job, ranks = {"PROCGUARD_LIGHTHOUSE": address, "NUM_REPLICA_GROUPS": 3}, []
        for replica, words in enumerate([[], ["--corrupt-at=5"], []]):
            ranks += runs.start(
                *words, ranks=1, environ=job | {"REPLICA_GROUP_ID": replica}, check_state_every=5
            )
        assert all(runs.wait(ranks))
    assert "Replica 1 had diverged from the majority" in runs.logs()


@pytest.mark.release
@pytest.mark.parametrize("words", [[], ["--fsdp", "--corrupt-ranks=1"]], ids=["all ranks", "one shard"])
def test_a_replica_whose_final_weights_are_outvoted_is_named_and_does_not_resume_them(
    runs, make_keeper, words
):
    keepers = [[make_keeper()] * 2 for _ in range(3)]
    with lighthouse(*PATIENT) as address:
        job, replicas = {"PROCGUARD_LIGHTHOUSE": address, "NUM_REPLICA_GROUPS": 3}, []
        for replica, fault in enumerate([["--corrupt-at=10", "--pause=0.2"], [], []]):
            options = {"keepers": keepers[replica], "environ": job | {"REPLICA_GROUP_ID": replica}}
            replicas.append(runs.start(*words, *fault, snapshot_every=1, checkpoint_every=11, **options))
        assert all(runs.wait([ranks[1] for ranks in replicas]))
        runs.kill()
    assert "Replica 0 had diverged from the majority" in runs.logs()
    assert not runs.checkpoints.steps()
    runs.run(*words, keepers=keepers[0])
    runs.assert_trained(12)


@pytest.mark.release
def test_the_status_command_shows_the_age_of_the_newest_snapshot_and_checkpoint(runs, make_keeper):
    with lighthouse(*PATIENT) as address:
        job = {"PROCGUARD_LIGHTHOUSE": address, "REPLICA_GROUP_ID": 0}
        runs.start(
            "--steps=100000", "--pause=0.05", keepers=[make_keeper()] * 2, environ=job, checkpoint_every=5
        )
        pattern = re.compile(r"Saved: snapshot .* ago, checkpoint of step \d*[05] .* ago\n")
        runs.until(
            lambda: pattern.search(CliRunner().invoke(main, ["status", "--lighthouse", address]).output),
        )


def test_a_hung_job_writes_its_newest_snapshot_as_a_checkpoint_when_the_lighthouse_exits(runs, make_keeper):
    with lighthouse() as address:
        job = {"PROCGUARD_LIGHTHOUSE": address, "REPLICA_GROUP_ID": 0}
        runs.start(
            "--steps=100000", "--faults=5:*:hang", keepers=[make_keeper()] * 2, environ=job, snapshot_every=1
        )
        runs.until(lambda: len(runs.events("hang")) == 2)
    runs.until(runs.checkpoints.steps)
    runs.assert_trained(4)


@pytest.mark.release
def test_replicated_tensors_are_stored_once_per_node_in_snapshots_and_once_in_a_checkpoint(runs, make_keeper):
    first, second = make_keeper(), make_keeper()
    runs.wait(
        runs.start("--faults", "5:0:SIGKILL", ranks=3, keepers=[first, first, second], snapshot_every=1)
    )
    model, optimizer = trainer.reference(1)
    size = sum(3 * each.nbytes + optimizer.state[each]["step"].nbytes for each in model.parameters())

    def model_and_optimizer_bytes(parts):
        chunks = [chunk for part in parts for chunk in part.chunks]
        return sum(chunk.length for chunk in chunks if chunk.key.startswith(("model.", "optimizer.")))

    for each in (first, second):
        (slots,) = each._store._slots.values()
        assert model_and_optimizer_bytes(snapshots_in(slots)[0].parts) == size
    first.close()
    second.close()
    assert model_and_optimizer_bytes(runs.checkpoints.read(runs.checkpoints.steps()[0])[0]) == size


@pytest.mark.release
@pytest.mark.parametrize(
    ("mode", "min_resume_step", "max_resume_step"), [((), 6, 7), (("--fsdp",), 4, 4)], ids=["plain", "fsdp"]
)
def test_without_mirrors_after_losing_a_node_a_replicated_model_resumes_from_a_snapshot_and_fsdp_from_disk(
    runs, make_keeper, mode, min_resume_step, max_resume_step
):
    runs.run(*mode, "--steps", "4")
    survivor, lost = make_keeper(), make_keeper()
    job = {"keepers": [survivor, lost], "environ": {"PROCGUARD_MIRRORS": 0}}
    runs.wait(runs.start(*mode, "--faults", "7:1:SIGKILL", **job, snapshot_every=1))
    lost._store._slots.clear()
    runs.run(*mode, keepers=[make_keeper(), survivor], snapshot_every=1)
    assert min_resume_step <= runs.starts()[2] <= max_resume_step
    assert runs.logs().count("generators of rank 1 were not saved") == (0 if mode else 1)
    runs.assert_trained(12)


@pytest.mark.release
def test_an_fsdp_job_resumes_from_snapshots_after_its_two_nodes_swap_ranks(runs, make_keeper):
    keepers = [make_keeper(), make_keeper()]
    runs.wait(runs.start("--fsdp", "--faults", "7:1:SIGKILL", keepers=keepers, snapshot_every=1))
    runs.run("--fsdp", keepers=keepers[::-1], snapshot_every=1)
    assert runs.starts()[1] >= 6
    runs.assert_trained(12)


def test_a_second_job_exits_with_an_error_and_changes_nothing_if_the_checkpoint_dir_is_in_use(runs):
    runs.start("--faults", "2:0:hang", ranks=1)
    runs.until(lambda: runs.events("hang"))
    before = sorted(runs.checkpoints.path.rglob("*"))
    runs.run(code=2)
    assert f"{str(runs.checkpoints.path)!r} is in use" in runs.logs()
    assert sorted(runs.checkpoints.path.rglob("*")) == before
    runs.kill()
    runs.run()


def test_a_damaged_shard_makes_all_ranks_load_an_older_checkpoint(runs):
    runs.run("--fsdp", "--steps", "4")
    runs.run("--fsdp", "--steps", "8")
    os.truncate(runs.checkpoints.dir_of(8) / "__1_0.distcp", 100)
    runs.run("--fsdp")
    assert runs.starts() == [0, 4, 4]
    runs.assert_trained(12)


def test_sigterm_to_the_trainer_and_its_loader_workers_still_saves_a_checkpoint_and_exits_with_143(runs):
    psutil = pytest.importorskip("psutil")
    (child,) = runs.start("--workers", "2", "--steps", "100000", ranks=1)
    runs.until(lambda: len(runs.events("step")) > 3)
    process = psutil.Process(child.pid)
    for each in (*process.children(), process):
        each.terminate()
    assert runs.wait([child]) == [143], runs.logs()
    assert runs.checkpoints.steps() == [runs.events("step")[-1]["step"]]


def launch(runs, *words, shutdown_timeout=1):
    """Start the training script on two ranks under ``procguard-run``."""
    options = "--nproc-per-node=2", "--max-restarts=1", f"--shutdown-timeout={shutdown_timeout}"
    arguments = runs.directory, "--options", '{"snapshot_every": 1}', *words
    return runs.launch(Path(trainer.__file__), *options, arguments=arguments)


DRAINED = """\
import os, pathlib, time, torch
from procguard.adapters.torch import prepare
model = torch.nn.Linear(1, 1)
optimizer = torch.optim.SGD(model.parameters(), 0.1)
manager, model, optimizer, _ = prepare(model, optimizer, None, checkpoint_dir="checkpoints")
while "is back" not in (log := pathlib.Path("node.log").read_text()) and "is not restarted" not in log:
    optimizer.zero_grad()
    model(torch.ones(1)).sum().backward()
    if optimizer.step() and manager.num_participants() == 2 and os.environ["REPLICA_GROUP_ID"] == "1":
        manager.request_stop()
    time.sleep(0.05)
manager.shutdown()
"""


@pytest.mark.release
def test_procguard_run_does_not_restart_a_replica_that_called_request_stop(job):
    output = job.launch(DRAINED, "--replicas=2", "--standalone", name="node").finish()
    assert "is not restarted" in output and "No failures" in output and "is back" not in output


@pytest.mark.release
def test_procguard_run_resumes_from_a_snapshot_after_a_kill_and_saves_a_checkpoint_on_sigterm(runs):
    """The workers are hung when SIGTERM arrives, so their newest snapshot is written as the checkpoint."""
    launcher = launch(runs, "--faults", "4:0:SIGKILL", "8:*:hang")
    runs.until(lambda: len(runs.events("hang")) == 2)
    launcher.terminate()
    assert launcher.wait(LONG_DEADLINE_S) == 143
    assert runs.starts() == [0, 3]
    runs.assert_trained(7)


@pytest.mark.release
@pytest.mark.parametrize("receiver", ["worker", "launcher"])
def test_sigusr1_to_a_worker_or_procguard_run_saves_a_checkpoint_and_exits_143_without_a_restart(
    runs, receiver
):
    words = ["--faults", "4:1:SIGUSR1"] if receiver == "worker" else ["--steps=100000", "--pause=0.1"]
    launcher = launch(runs, *words, shutdown_timeout=LONG_DEADLINE_S)
    if receiver == "launcher":
        runs.until(lambda: runs.events("step"))
        launcher.send_signal(signal.SIGUSR1)
    assert launcher.wait() == 143, runs.logs()
    assert runs.starts() == [0]
    runs.assert_trained(runs.events("step")[-1]["step"])
