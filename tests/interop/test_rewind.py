"""``--keep-every`` keeps milestones, and ``procguard checkpoints rewind`` goes back to one."""

from __future__ import annotations

import json
import os
import re
import signal
from contextlib import closing
from itertools import count
from pathlib import Path
from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from procguard.adapters.auto.trackers.ledger import Ledger
from procguard.cli.stored_report import stored_report
from procguard.main import main
from procguard.snapshots.directory import CheckpointDirectory, publishing
from procguard.snapshots.format import Job, Part
from procguard.snapshots.owners import claim
from procguard.snapshots.storage.bucket import BucketStorage
from procguard.snapshots.storage.locations import locate
from procguard.snapshots.trainings.kept_files import BEST_MODEL, KeptFiles
from tests.adapters.torch.one_world import worlds
from tests.cli.test_checkpoints import flip, run, save
from tests.snapshots.conftest import azure_url, azurite_process, minio_process, place, server, url  # noqa: F401

TIMEOUT_S = 300
IDLE_AFTER_RESTART = """
import os, runpy, time
print("pid", os.getpid())
if os.environ["TORCHELASTIC_RESTART_COUNT"] != "0":
    print("idle")
    time.sleep(600)
runpy.run_path("{script}")
"""


def empty_part(step, **fields):
    return Part(f"e-{step}", step, 0, 1, "0", True, ["dict", "optimizer_class", "SGD"], (), **fields)


def saved(location):
    for step in (1, 2, 3):
        directory = save(location, step)
    return directory


def rewind_to_oldest(location):
    """A milestone's exact step depends on the speed of the disk."""
    step = CheckpointDirectory(location).steps()[-1]
    assert "Set aside" in run("rewind", location, "--step", step).output
    return step


def next_launch_resumes(directory):
    directory.publish_abandoned()
    return directory.steps()[0]


def test_a_duration_keeps_the_first_checkpoint_of_each_period(tmp_path, monkeypatch):
    for minute in range(50, 200, 25):
        monkeypatch.setattr(publishing, "time", SimpleNamespace(time=lambda now=minute * 60.0: now))
        CheckpointDirectory(tmp_path).write(empty_part(minute, keep_every_s=3600), None, keep=1)
    assert CheckpointDirectory(tmp_path).steps() == [175, 125, 75, 50]
    assert run("list", tmp_path).output.count("; milestone") == 3


def test_a_rewind_deletes_nothing_and_can_be_repeated(place):  # noqa: F811
    directory = saved(place)
    directory.stage(empty_part(4), None)
    assert "Set aside steps 2" in run("rewind", place, "--step=1").output
    assert "Set aside" not in run("rewind", place, "--step=1").output
    assert next_launch_resumes(directory) == 1
    for step in (2, 3, 4, 5):
        directory.write(empty_part(step), None, keep=1)
    kept = [name for name in directory.storage.names() if name.startswith("step-") and ".dcp" in name]
    verified = {run("verify", f"{place}/{name}").output for name in kept}
    assert verified == {f"step {step}: ok\n" for step in (2, 3, 5)}


def test_the_best_model_of_the_abandoned_steps_outlives_the_next_one(place, tmp_path_factory):  # noqa: F811
    directory, output = saved(place), tmp_path_factory.mktemp("output")
    (output / "weights").write_text("abandoned")
    KeptFiles(directory.path).store(output, ["weights"], 3)
    run("rewind", place, "--step=1")
    (output / "weights").write_text("next")
    KeptFiles(directory.path).store(output, ["weights"], 3)
    (kept,) = (name for name in directory.storage.names() if name.startswith(f"{BEST_MODEL}.rewound-"))
    assert directory.storage.read(f"{kept}/weights", 99) == b"abandoned"


@pytest.mark.slow
def test_a_rewound_trainer_names_a_best_model_that_no_longer_exists(tmp_path, caplog):
    best_model = pytest.importorskip("procguard.adapters.torch.one_world.transformers_best_model")
    state = SimpleNamespace(best_model_checkpoint=str(tmp_path / "checkpoint-1"))
    trainer = SimpleNamespace(state=state, is_world_process_zero=lambda: True)
    saved(tmp_path)
    best_model.warn_of_deleted_best_model(trainer, tmp_path)
    assert "no longer exists" not in caplog.text
    run("rewind", tmp_path, "--step=1")
    best_model.warn_of_deleted_best_model(trainer, tmp_path)
    assert "checkpoint-1, no longer exists" in caplog.text


def test_a_rewind_that_is_interrupted_at_any_write_can_be_completed(place, monkeypatch):  # noqa: F811
    def failing(original, calls, limit):
        def call(*arguments):
            if "owners" not in str(arguments) and next(calls) >= limit:
                raise OSError("interrupted")
            return original(*arguments)

        return call

    for limit in count():
        location = f"{place}/{limit}"
        directory = saved(location)
        later = save(f"{location}/training-2", 1)
        directory.storage.put(".procguard-nan", b"[2,3]")
        calls = count()
        with monkeypatch.context() as patch:
            for owner, name in (
                (Path, "rename"),
                (Path, "replace"),
                (BucketStorage, "put"),
                (BucketStorage, "delete"),
            ):
                patch.setattr(owner, name, failing(getattr(owner, name), calls, limit))
            result = CliRunner().invoke(main, ["checkpoints", "rewind", location, "--step=1"])
        if result.exit_code == 0:
            break
        assert "run this command again" in result.output and next_launch_resumes(directory) == 3
        run("rewind", location, "--step=1")
        assert (directory.steps(), later.steps()) == ([1], [])
        assert ".procguard-nan" not in directory.storage.names()
    assert limit >= 5


def test_rewinding_a_later_training_leaves_the_earlier_ones(tmp_path):
    trainings = [saved(tmp_path / name) for name in ("", "training-2", "training-3")]
    run("rewind", tmp_path / "training-2", "--step=2")
    assert [training.steps() for training in trainings] == [[3, 2, 1], [2, 1], []]


def test_a_job_with_running_workers_is_rejected(place):  # noqa: F811
    directory = saved(place)
    with closing(claim(locate(f"{place}/training-2"), Job("a job", ("here",)))):
        assert "in use by a job" in run("rewind", place, "--step=1", code=2).output
    assert directory.steps() == [3, 2, 1]


def test_an_unusable_target_changes_nothing(tmp_path):
    directory = saved(tmp_path)
    flip(directory.dir_of(1) / "procguard-0.json")
    assert "step 1 is damaged" in run("rewind", tmp_path, "--step=1", code=1).output
    assert "one of 3, 2" in run("rewind", tmp_path, "--step=7", code=2).output
    assert "single checkpoint" in run("rewind", directory.dir_of(2), "--step=2", code=2).output
    assert directory.steps() == [3, 2, 1]


def test_trackers_log_the_repeated_steps_even_if_the_job_was_killed(tmp_path):
    saved(tmp_path)
    ledger = Ledger(tmp_path)
    assert ledger.abandoned_entries("run", 0) == 0
    ledger.set("run", "id")
    run("rewind", tmp_path, "--step=1")
    assert Ledger(tmp_path).abandoned_entries("run", 5) == 5
    assert Ledger(tmp_path).abandoned_entries("run", 9) == 5


@pytest.mark.release
def test_a_launcher_that_holds_snapshots_without_a_worker_is_rejected(job):
    pytest.importorskip("torch")
    script = Path(__file__).with_name("loop_script.py")
    launcher = job.launch(
        IDLE_AFTER_RESTART.format(script=script),
        "--checkpoint-dir=run",
        "--keep-every=1s",
        "--keep-checkpoints=1",
        "--no-warm-restart",
    )
    directory = CheckpointDirectory(job.directory / "run")
    job.until(lambda: len(directory.steps()) >= 3, within_s=TIMEOUT_S)
    step = directory.steps()[-1]
    run("export", directory.path, job.directory / "running.safetensors")
    os.kill(int(re.search(r"pid (\d+)", launcher.output)[1]), signal.SIGKILL)
    launcher.expect("idle")
    assert "a job is running" in run("rewind", directory.path, "--step", step, code=2).output
    job.kill()
    run("rewind", directory.path, "--step", step)
    assert next_launch_resumes(directory) == step


@pytest.mark.release
def test_a_rewound_job_ends_like_an_uninterrupted_one_and_reports_the_repeated_steps(job):
    pytest.importorskip("transformers")
    script = Path(worlds.__file__).with_name("transformers_script.py")

    def launch():
        options = (
            "--nproc-per-node=3",
            "--checkpoint-dir=run",
            "--auto-prepare",
            "--keep-every=3",
            "--keep-checkpoints=1",
        )
        launcher = job.launch(script, *options, arguments=["native", "best"], **worlds.VARIABLES)
        assert launcher.wait(TIMEOUT_S) == 0, job.logs()
        return worlds.results_in(job.directory, 3)

    expected = launch()
    step = rewind_to_oldest(job.directory / "run")
    assert launch() == expected
    report = json.loads(stored_report(str(job.directory / "run"), as_json=True, as_html=False))
    assert (report["steps_lost"], report["failures"]) == (expected[0]["steps"] - step, 0)
    assert [incident["cause"] for incident in report["incidents"]] == [f"rewound to step {step}"]


@pytest.mark.release
@pytest.mark.parametrize(("script", "features"), [("transformers", "twice"), ("lightning", "")])
def test_a_rewound_trainer_ends_like_a_job_without_procguard(script, features, job):
    pytest.importorskip(script)
    with worlds.serving("transformers.trainer" if features else "lightning") as forks:
        world = worlds.World(job, forks, script, features)
        world.result("observed", OBSERVE="run", PROCGUARD_KEEP_EVERY=3)
        step = rewind_to_oldest(job.directory / "observed/run")
        result = world.result("observed", OBSERVE="run")
        assert set(world.resumed_steps) == {str(step)}
        assert result == world.result("plain")
