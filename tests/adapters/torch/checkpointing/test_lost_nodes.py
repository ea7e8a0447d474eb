"""Jobs that lose a node: mirrors, handovers, and survivors that save. Results must equal plain PyTorch's.

A node is a snapshot keeper with the ranks that use it. A mirror is a copy of its snapshots on another node.
"""

from __future__ import annotations

import os
import re
import shutil
import signal
import sys
import threading
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest
from click.testing import CliRunner

from tests.harness.job import PROCGUARD_RUN
from tests.lighthouse.running import PATIENT

pytest.importorskip("torch")

from benchmarks.fleet import lighthouse
from procguard.main import main
from procguard.snapshots.mirrors import store
from procguard.snapshots.slots import snapshots_in
from tests.adapters.torch.checkpointing import test_ranks, trainer
from tests.adapters.torch.jobs import require_fsdp2
from tests.harness.waiting import LONG_DEADLINE_S

pytestmark = pytest.mark.slow

forkserver, runs, make_keeper = test_ranks.forkserver, test_ranks.runs, test_ranks.make_keeper

FSDP = ("--fsdp", "--checkpointer")
NO_MIRRORS = {"PROCGUARD_MIRRORS": 0}


def lose(node):
    node._store._slots.clear()
    for each in node._store._mirrors.values():
        each.close()


def mirrored_steps(node):
    return [
        each.step for mirrors in node._store._mirrors.values() for each in snapshots_in(mirrors.store.slots)
    ]


def train_until_hung(runs, *words, keepers, holder, **options):
    """Hang all ranks in step 8, and kill them. Return the newest step of the mirrors on ``holder``."""
    runs.start(*words, "--pause=0.05", "--faults=8:*:hang", ranks=len(keepers), keepers=keepers, **options)
    runs.until(lambda: len(runs.events("hang")) == len(keepers))
    runs.kill()
    return max(mirrored_steps(holder), default=0)


@pytest.mark.subset("spare")
@pytest.mark.parametrize(
    ("words", "has_spare"),
    [
        (FSDP, True),
        pytest.param(FSDP, False, marks=pytest.mark.slow),
        pytest.param(("--fsdp",), False, marks=pytest.mark.slow),
    ],
    ids=["spare", "smaller world", "prepare"],
)
def test_a_sharded_job_resumes_from_the_mirror_of_a_lost_node(runs, make_keeper, words, has_spare):
    lost, survivor = make_keeper(), make_keeper()
    survivor._writer._save = lambda *_: None  # leaves the mirror to the resuming ranks
    keepers = [lost] * (2 if words == FSDP else 1) + [survivor] * 2  # prepare()'s batch needs three ranks
    mirrored = train_until_hung(runs, *words, keepers=keepers, holder=survivor)
    lose(lost)
    keepers = [survivor] * 2 + [make_keeper()] * 2 * has_spare
    runs.run(*words, ranks=len(keepers), keepers=keepers)
    assert runs.starts()[1] >= mirrored > 0
    runs.assert_trained(12)


@pytest.mark.release
@pytest.mark.parametrize("words", [FSDP, (*FSDP, "--hsdp")], ids=["fsdp", "hsdp"])
def test_spares_resume_from_the_mirror_without_the_disk_even_if_the_first_is_lost_too(
    runs, make_keeper, words
):
    keepers = [make_keeper() for _ in range(2 if words == FSDP else 4)]
    for each in keepers:
        each._writer._save = lambda *_: None
    train_until_hung(runs, *words, keepers=keepers, holder=keepers[-1], snapshot_every=1)
    hang_in_first_step = ["--faults", *(f"{step}:*:hang" for step in range(1, 9))]
    for attempt in (1, 2):
        lose(keepers[0])
        keepers[0] = make_keeper()
        keepers[0]._writer._save = lambda *_: None
        for marker in runs.directory.glob("*:hang-*"):
            marker.unlink()
        runs.start(*words, *hang_in_first_step, ranks=len(keepers), keepers=keepers)
        runs.until(lambda attempt=attempt: len(runs.events("hang")) == (attempt + 1) * len(keepers))
        (step,) = until_saved(runs)
        runs.kill()
        assert runs.logs().count(f"Resuming from the snapshot of step {step} in memory") == attempt
        runs.assert_trained(step)
        shutil.rmtree(runs.checkpoints.dir_of(step))
    runs.run(*words, ranks=len(keepers), keepers=keepers)
    assert runs.starts() == [0, step, step, step]
    runs.assert_trained(12)


@pytest.mark.release
def test_a_replacement_gets_its_mirror_before_the_first_step_so_that_the_other_node_may_be_lost_too(
    runs, make_keeper
):
    keepers = [make_keeper(), make_keeper()]
    keepers[1]._writer._save = lambda *_: None
    train_until_hung(runs, *FSDP, keepers=keepers, holder=keepers[1], snapshot_every=1)
    hang_in_first_step = ["--faults", *(f"{step}:*:hang" for step in range(1, 9))]
    for lost in (0, 1):
        lose(keepers[lost])
        keepers[lost] = make_keeper()
        keepers[lost]._writer._save = lambda *_: None
        for marker in runs.directory.glob("*:hang-*"):
            marker.unlink()
        runs.start(*FSDP, *hang_in_first_step, keepers=keepers)
        runs.until(lambda lost=lost: len(runs.events("hang")) == 2 * (lost + 2))
        (step,) = until_saved(runs)
        runs.until(lambda lost=lost, step=step: mirrored_steps(keepers[lost]) == [step])
        runs.kill()
        shutil.rmtree(runs.checkpoints.dir_of(step))
    assert runs.starts() == [0, step, step]
    assert runs.logs().count("Going back") <= 1, "the second restart has lost nothing"


@pytest.mark.release
def test_the_steps_of_an_abandoned_attempt_are_not_reported_as_lost_again(runs, make_keeper):
    lost, survivor = make_keeper(), make_keeper()
    survivor._writer._save = lambda *_: None
    train_until_hung(runs, *FSDP, keepers=[lost, survivor], holder=survivor, environ=NO_MIRRORS)
    lose(lost)
    newest = snapshots_in(*survivor._store._slots.values())[0]
    newest.write(runs.checkpoints)  # leaves a staged part
    runs.wait(runs.start(*FSDP, "--faults=3:0:SIGKILL", ranks=1, keepers=[survivor], snapshot_every=1))
    assert f"Going back from step {newest.step} to step 0" in runs.logs()
    runs.run(*FSDP, ranks=1, keepers=[survivor])
    assert runs.logs().count("Going back") == 1


@pytest.mark.release
@pytest.mark.parametrize("change", ["nodes", "layout"])
def test_a_mirror_that_does_not_fit_the_new_ranks_reaches_them_through_the_disk(runs, make_keeper, change):
    lost, survivor, spare = make_keeper(), make_keeper(), make_keeper()
    survivor._writer._save = lambda *_: None
    mirrored = train_until_hung(runs, *FSDP, keepers=[lost, lost, survivor, survivor], holder=survivor)
    lose(lost)
    keepers = [spare, make_keeper() if change == "nodes" else spare, survivor, survivor]
    runs.run(*(FSDP if change == "nodes" else ["--checkpointer"]), ranks=4, keepers=keepers)
    assert runs.starts()[1] >= mirrored > 0 and "Resuming from the checkpoint" in runs.logs()
    runs.assert_trained(12)


def test_mirrors_outlive_a_restart_and_protect_the_job_before_its_first_step(runs, make_keeper):
    keepers = lost, survivor = [make_keeper(), make_keeper()]
    mirrored = train_until_hung(runs, *FSDP, keepers=keepers, holder=survivor, snapshot_every=1)
    runs.wait(runs.start(*FSDP, "--faults=8:0:SIGKILL", keepers=keepers, snapshot_every=1))
    assert runs.checkpoints.steps() == []
    lose(lost)
    (saved,) = until_saved(runs)
    assert saved >= mirrored > 0
    runs.assert_trained(saved)


def until_saved(runs):
    runs.until(runs.checkpoints.steps)
    return runs.checkpoints.steps()


@pytest.mark.release
def test_a_replicated_model_is_not_mirrored(runs, make_keeper):
    keepers = [make_keeper(), make_keeper()]
    assert train_until_hung(runs, "--checkpointer", keepers=keepers, holder=keepers[0]) > 0
    (mirror, *_) = keepers[0]._store.mirrors(*keepers[0]._store.paths).values()
    assert {chunk.key.partition(".")[0] for part in mirror.parts for chunk in part.chunks} == {"rng"}


def test_a_job_that_is_short_of_memory_drops_its_mirrors_and_reports_the_rollback_after_a_loss(
    runs, make_keeper, monkeypatch
):
    monkeypatch.setattr(store, "spare_bytes", lambda _: 0)
    keepers = lost, survivor = [make_keeper(), make_keeper()]
    assert train_until_hung(runs, *FSDP, keepers=keepers, holder=survivor, snapshot_every=1) == 0
    assert "no longer mirrored to another node, so a lost node takes the job back" in runs.logs()
    assert [each.step for each in snapshots_in(*survivor._store._slots.values())] == [7, 6, 5]
    lose(lost)
    runs.run(*FSDP, ranks=1, keepers=[survivor])
    assert "Going back from step 7 to step 0" in runs.logs()


@pytest.mark.release
@pytest.mark.parametrize("size", [1, 2], ids=["only node", "one of two nodes"])
def test_a_resume_waits_for_a_leaving_node_with_a_slow_disk(runs, make_keeper, monkeypatch, size):
    keepers = [make_keeper() for _ in range(size)]
    words = FSDP[2 - size :]
    train_until_hung(runs, *words, keepers=keepers, holder=keepers[0], environ=NO_MIRRORS, snapshot_every=1)
    disk = threading.Event()
    monkeypatch.setattr(os, "fsync", lambda _: disk.wait(LONG_DEADLINE_S))
    keepers[0].before_leaving()
    children = runs.start(*words, ranks=1, keepers=keepers[1:] or [make_keeper()])
    runs.until(lambda: "Waiting for the node that left" in runs.logs())
    disk.set()
    assert runs.wait(children) == [0]
    assert runs.starts() == [0, 7]
    runs.assert_trained(12)


@pytest.mark.release
@pytest.mark.parametrize("keeps_lighthouse", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_a_replica_that_cannot_train_saves_although_another_was_the_writer(
    runs, make_keeper, keeps_lighthouse
):
    with ExitStack() as stack:
        job = {"PROCGUARD_LIGHTHOUSE": stack.enter_context(lighthouse(*PATIENT)), "NUM_REPLICA_GROUPS": 2}
        (writer,), _ = (
            runs.start(
                "--steps=100000",
                "--pause=0.05",
                ranks=1,
                keepers=[make_keeper()],
                environ=job | {"REPLICA_GROUP_ID": each},
                snapshot_every=1,
            )
            for each in range(2)
        )
        runs.until(lambda: len(runs.events("step")) > 10)
        os.kill(writer.pid, signal.SIGKILL if keeps_lighthouse else signal.SIGSTOP)
        if not keeps_lighthouse:
            stack.close()
        (saved,) = until_saved(runs)
    assert saved == max(each["step"] for each in runs.events("step") if each["replica"] == "1")
    runs.assert_trained(saved)


def start_replica(runs, address, replica, *words, **options):
    environ = {"PROCGUARD_LIGHTHOUSE": address, "NUM_REPLICA_GROUPS": 3, "REPLICA_GROUP_ID": replica}
    return runs.start(
        "--steps=100000", "--pause=0.05", "--min-replicas=1", *words, environ=environ, **options
    )


def await_steps(runs, *replicas):
    """Wait until each of the replicas has committed ten more steps."""
    known = len(runs.events("step"))

    def count(replica):
        return sum(
            (each["replica"], each["rank"]) == (str(replica), 0) for each in runs.events("step")[known:]
        )

    runs.until(lambda: min(map(count, replicas)) >= 10)


@pytest.mark.release
@pytest.mark.parametrize("ranks", [1, pytest.param(2, marks=pytest.mark.release)])
def test_one_checkpoint_is_written_when_failures_leave_one_replica(runs, ranks):
    with lighthouse(*PATIENT) as address:
        replicas = [start_replica(runs, address, each, ranks=ranks) for each in range(3)]
        for lost, alive in enumerate([(0, 1, 2), (1, 2)]):
            await_steps(runs, *alive)
            assert runs.checkpoints.steps() == []
            for each in replicas[lost]:
                os.kill(each.pid, signal.SIGKILL)
        runs.until(runs.checkpoints.steps)
        await_steps(runs, 2)
        (saved,) = runs.checkpoints.steps()
    assert saved <= max(each["step"] for each in runs.events("step") if each["replica"] == "1") + 3
    runs.assert_trained(saved)


@pytest.mark.release
def test_the_last_replica_writes_no_extra_checkpoint_if_its_peer_stops_gracefully(runs):
    with lighthouse(*PATIENT) as address:
        leaving, _ = (start_replica(runs, address, each, ranks=1) for each in range(2))
        await_steps(runs, 0, 1)
        os.kill(leaving[0].pid, signal.SIGTERM)
        assert runs.wait(leaving) == [143]
        await_steps(runs, 1)
        last = max(each["step"] for each in runs.events("step") if each["replica"] == "0")
        assert runs.checkpoints.steps() == [last]


@pytest.mark.release
def test_a_restarted_replica_that_trains_alone_writes_a_checkpoint(runs, make_keeper):
    keepers = [make_keeper()]
    with lighthouse(*PATIENT) as address:
        runs.wait(start_replica(runs, address, 0, "--faults=8:*:1", ranks=1, keepers=keepers))
        assert runs.checkpoints.steps() == []
        start_replica(runs, address, 0, ranks=1, keepers=keepers)
        await_steps(runs, 0)
        assert runs.until(runs.checkpoints.steps) == [runs.starts()[-1] + 1]


@pytest.mark.release
def test_the_status_command_shows_the_age_of_the_mirrors(runs, make_keeper):
    with lighthouse(*PATIENT) as address:
        job = {"PROCGUARD_LIGHTHOUSE": address, "REPLICA_GROUP_ID": 0, "NUM_REPLICA_GROUPS": 1}
        keepers = [make_keeper(), make_keeper()]
        runs.start("--fsdp", "--steps=100000", "--pause=0.05", keepers=keepers, environ=job)
        pattern = re.compile(r"Saved: snapshot .* ago, mirror .* ago, no checkpoint")
        runs.until(
            lambda: pattern.search(CliRunner().invoke(main, ["status", "--lighthouse", address]).output),
        )


SLOW_DISK = """
import os, pathlib, runpy, time
def fsync(descriptor):
    while "Waiting for the node that left" not in pathlib.Path("node0.log").read_text():
        time.sleep(0.1)
os.fsync = fsync
runpy.run_module("procguard.agent", run_name="__main__")
"""


@contextmanager
def two_launchers(runs, *words, nnodes, fault, mirrors, launcher=PROCGUARD_RUN):
    """Run ``procguard-run`` on two nodes. ``fault`` and ``launcher`` apply to the second."""
    with lighthouse(*PATIENT) as address:
        options = [f"--nnodes={nnodes}", "--nproc-per-node=2", "--max-restarts=2", "--rdzv-id=job"]
        options += ["--rdzv-backend=procguard", f"--rdzv-endpoint={address}"]
        options += ["--local-addr=127.0.0.1", "--rdzv-conf=last_call_timeout=10"]
        arguments = [runs.directory, *words, "--pause=0.3", "--options", '{"snapshot_every": 1}']
        node = partial(runs.launch, Path(trainer.__file__), *options, PROCGUARD_MIRRORS=mirrors)
        try:
            yield (
                node(arguments=arguments, name="node0"),
                node(arguments=[*arguments, f"--faults=8:*:{fault}"], launcher=launcher),
            )
        finally:
            runs.kill()


@pytest.mark.release
def test_procguard_run_hands_over_its_shard_when_a_worker_exits_with_code_94(runs):
    require_fsdp2()
    with two_launchers(
        runs, *FSDP, nnodes="1:2", fault=94, mirrors=False, launcher=(sys.executable, "-c", SLOW_DISK)
    ) as nodes:
        assert nodes[0].wait() == 0, runs.logs()
    assert runs.starts()[-1] == 7, runs.logs()
    runs.assert_trained(12)


@pytest.mark.release
@pytest.mark.parametrize(
    ("words", "mirrors"),
    [(FSDP, True), pytest.param(FSDP[1:], False, marks=pytest.mark.release)],
    ids=["fsdp", "ddp"],
)
def test_procguard_run_saves_when_the_other_node_is_killed_and_no_round_can_form(runs, words, mirrors):
    require_fsdp2()
    with two_launchers(runs, *words, nnodes=2, fault="hang", mirrors=mirrors) as nodes:
        runs.until(runs.checkpoints.path.exists)
        runs.until(lambda: len(runs.events("hang")) == 2)
        nodes[1].kill()
        (saved,) = until_saved(runs)
    assert saved > 0
    runs.assert_trained(saved)
