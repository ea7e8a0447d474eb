"""The current code loads the state files, configurations, keys, and checkpoints of earlier releases.

The guard is the process supervisor, and the lighthouse is the server that coordinates the replicas.
"""

from __future__ import annotations

import json
import shutil
from contextlib import closing

import pytest

from procguard.config import ConfigLoader, load_lighthouse_config
from procguard.core import StateManager
from procguard.lighthouse.epoch_file import EpochFile
from tests.compatibility.release import HERE, NEWEST, RECORDS, RELEASES
from tests.compatibility.tiers import cases


@pytest.fixture
def stored_files_dir(release, tmp_path):
    return shutil.copytree(RECORDS / release / "stored", tmp_path / "stored")


@pytest.mark.parametrize("release", RELEASES)
def test_guard_state_file_of_an_earlier_release_keeps_workers_and_tasks_when_rewritten(stored_files_dir):
    for _ in range(2):
        with closing(StateManager(stored_files_dir / "state.json")) as state:
            assert state.load()
            worker = state.get_worker_state("trainer")
            assert (worker["note"], worker["shards"]) == ("训练", [1, 2])
            payloads = {name: task["payload"] for name, task in state.tasks().items()}
            assert payloads == {"assigned": {"path": "data/*.tar"}, "queued": [0.5, None]}
            assert (state.tasks_of("trainer"), state.task_queue()) == (["assigned"], ["queued"])
            state.update_worker_state("other", note="forces a write")


@pytest.mark.parametrize("release", RELEASES)
def test_lighthouse_increments_the_start_counter_that_an_earlier_release_stored(stored_files_dir):
    with closing(EpochFile(stored_files_dir / "lighthouse", wall_clock_ms=1)) as file:
        assert (file.epoch, file.corrupt_file_path) == (1_800_000_000_001, None)


@pytest.mark.parametrize("release", RELEASES)
def test_config_files_shipped_with_an_earlier_release_load_without_errors(release, source):
    configs = source(release) / "configs"
    assert load_lighthouse_config(configs / "lighthouse.yaml").port == 29510
    for name in "example_config.yaml", "procguard_config.yaml":
        assert not ConfigLoader(configs / name).check()[1]


@pytest.mark.slow
@pytest.mark.parametrize("release", cases(RELEASES, in_ci=[NEWEST]))
def test_training_resumes_with_auth_keys_and_a_checkpoint_from_an_earlier_release(
    release, start, lighthouse, tmp_path
):
    # The earlier release generates the keys at test time, so that the repository contains no secrets.
    start(release, "-m", "procguard.main", "keys", "new", "keys", "--members", "1").finish()
    (tmp_path / "stop").touch()
    environment = {"PROCGUARD_KEYS": "keys", "REPLICA_GROUP_ID": "1"}
    old = lighthouse(release, "--keys=keys")
    trainer = start(release, HERE / "trainer.py", 1, **environment)
    trainer.finish()
    saved = trainer.expect(r"saved (.*)\n")[1]
    old.terminate()
    old.finish()

    (tmp_path / "checkpoint.json").write_text(saved)
    lighthouse("current", "--keys=keys", "--state-dir=new")
    trainer = start("current", HERE / "trainer.py", 1, **environment)
    assert "committed 2 " in trainer.finish()
    assert json.loads(trainer.expect(r"loaded (.*)\n")[1]).items() >= json.loads(saved).items()
