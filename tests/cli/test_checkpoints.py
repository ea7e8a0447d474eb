"""``procguard checkpoints``, on checkpoints that are built without PyTorch."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
import zlib
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from procguard.cli.checkpoints import common
from procguard.errors import UsageError
from procguard.main import main
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.finished import mark_finished
from procguard.snapshots.format import Chunk, Part
from procguard.snapshots.inspection import StoredCheckpoint
from procguard.snapshots.storage.locations import locate
from tests.snapshots.conftest import (  # noqa: F401  # fixtures
    azure_url,
    azurite_process,
    minio_process,
    place,
    server,
    url,
)

WEIGHT = np.arange(5 * 6 * 4, dtype=np.float32).reshape(5, 6, 4)
WHOLE = [np.s_[0:5, 0:6, 0:4]]


def save(directory, step, boxes=WHOLE, key="w", *, stages=False, dtype="float32"):
    """Write a checkpoint in which each rank has one box of a tensor. Stages have different tensors."""
    directory = CheckpointDirectory(locate(directory))
    for rank, box in enumerate(boxes):
        group = rank if stages else 0
        shard, offsets = WEIGHT[box] + step + group, tuple(each.start for each in box)
        node = ["tensor", f"model.{key}", group, dtype, list(WEIGHT.shape), None]
        chunk = Chunk(f"model.{key}", group, dtype, offsets, shard.shape, 0, shard.nbytes)
        state = ["dict", "model", ["dict", key.format(rank=rank), node], "optimizer_class", "SGD"]
        part = Part(f"s-{step}", step, rank, len(boxes), "0", not stages, state, (chunk,))
        directory.write(part, lambda _, shard=shard: [shard.tobytes()], 10)
    return directory


def run(*words, code=0):
    result = CliRunner().invoke(main, ["checkpoints", *map(str, words)], catch_exceptions=False)
    assert result.exit_code == code, result.output
    return result


def load(file):
    return {
        key: each.tolist() for key, each in pytest.importorskip("safetensors.numpy").load_file(file).items()
    }


def flip(file, content=None):
    data = bytearray(file.read_bytes())
    data[data.index(content) if content else 5] ^= 1
    file.write_bytes(data)


def test_all_three_commands_work_on_a_job(place, tmp_path):  # noqa: F811
    began = time.time()
    directory = save(place, 5)
    assert not json.loads(run("list", place, "--json").stdout)["finished"]
    mark_finished(save(place, 10), 10)
    listed = json.loads(run("list", place, "--json").stdout)
    assert listed["finished"]
    assert [(each["step"], each["finished"]) for each in listed["checkpoints"]] == [(5, False), (10, True)]
    first = listed["checkpoints"][0]
    assert began <= first["time"] <= time.time() and first["bytes"] > WEIGHT.nbytes
    assert first["path"] == str(directory.path / directory.place_of(5))
    assert run("list", place).stdout.splitlines()[-1].endswith("job finished")
    assert run("verify", place).stdout == "step 10: ok\nstep 5: ok\n"
    assert run("verify", first["path"]).stdout == "step 5: ok\n"
    for step, options in ((10, []), (5, ["--step=5", "--force"])):
        assert json.loads(run("export", place, tmp_path / "out", "--json", *options).stdout)["step"] == step
        assert load(tmp_path / "out") == {"w": (WEIGHT + step).tolist()}


def test_a_tilde_is_expanded_and_an_export_names_its_format(tmp_path, monkeypatch):
    monkeypatch.setenv("HOME", str(tmp_path))
    save(tmp_path / "run", 1)
    assert "model.pt is a safetensors file" in run("export", "~/run", tmp_path / "model.pt").stderr
    assert not run("export", "~/run", tmp_path / "model.safetensors").stderr


@pytest.mark.parametrize("text", ["s3a://b/x", "hdfs://b/x", "gs://b/x"])
def test_a_url_that_has_become_a_path_is_not_taken_for_a_local_directory(text):
    with pytest.raises(UsageError, match="lost a slash"):
        locate(Path(text))


def test_the_end_of_a_job_is_unknown_if_its_release_did_not_record_it(tmp_path):
    path = save(tmp_path, 1).dir_of(1) / "manifest.json"
    content = json.loads(path.read_bytes())["checkpoint"]
    inner = json.dumps({key: content[key] for key in ("format", "step", "time", "parts")})
    path.write_text(f'{{"crc32":{zlib.crc32(inner.encode())},"checkpoint":{inner}}}')
    assert run("list", tmp_path).stdout.endswith("unknown\n")
    assert json.loads(run("list", tmp_path, "--json").stdout)["finished"] is None


@pytest.mark.parametrize(("name", "limit"), [("procguard-0.json", 2), (".metadata", 16)])
def test_a_huge_index_is_rejected_by_its_size(tmp_path, name, limit):
    os.truncate(save(tmp_path, 1).dir_of(1) / name, 20 << 30)
    assert f"larger than {limit} GiB" in run("verify", tmp_path, code=1).stdout


def test_weights_that_become_nan_are_reported_once_and_listed(tmp_path, monkeypatch, caplog):
    save(tmp_path, 1)
    monkeypatch.setitem(globals(), "WEIGHT", WEIGHT * np.nan)
    for step in (2, 3):
        save(tmp_path, step)
    (warning,) = caplog.messages
    assert "step 2" in warning and "model.w" in warning
    assert ["NaN" in line for line in run("list", tmp_path).stdout.splitlines()[1:]] == [False, True, True]


def test_the_commands_do_not_import_pytorch_or_numpy(tmp_path):
    save(tmp_path, 1)
    script = """
import sys
sys.modules["torch"] = sys.modules["numpy"] = None
from procguard.main import main
for words in (["list", "."], ["verify", "."], ["export", ".", "out"]):
    assert not main(["checkpoints", *words], standalone_mode=False)
"""
    subprocess.run([sys.executable, "-c", script], cwd=tmp_path, check=True, timeout=120)
    assert (tmp_path / "out").exists()


DAMAGE = {
    "data": lambda at: flip(at / "__0_0.distcp", (WEIGHT + 2).tobytes()),
    "archive's end": lambda at: os.truncate(at / "__0_0.distcp", (at / "__0_0.distcp").stat().st_size - 1),
    "data file": lambda at: (at / "__0_0.distcp").unlink(),
    "metadata": lambda at: (at / ".metadata").unlink(),
    "metadata's content": lambda at: flip(at / ".metadata"),
    "values": lambda at: os.truncate(at / "__values.distcp", 5),
    "index": lambda at: flip(at / "procguard-0.json"),
    "manifest": lambda at: flip(at / "manifest.json"),
}


@pytest.mark.parametrize("damage", DAMAGE)
def test_verify_names_the_damaged_checkpoint_and_changes_nothing(tmp_path, damage):
    save(tmp_path, 1)
    DAMAGE[damage](save(tmp_path, 2).dir_of(2))
    before = sorted(tmp_path.rglob("*"))
    report = json.loads(run("verify", tmp_path, "--json", code=1).stdout)
    assert [(each["step"], each["ok"]) for each in report["checkpoints"]] == [(2, False), (1, True)]
    assert not report["ok"] and report["checkpoints"][0]["error"].startswith("damaged")
    run("verify", tmp_path, "--step=1")
    assert ("unreadable" in run("list", tmp_path).stdout) == (damage == "manifest")
    assert sorted(tmp_path.rglob("*")) == before


def test_a_damaged_checkpoint_is_not_exported_and_its_keys_cannot_control_the_terminal(tmp_path):
    DAMAGE["data"](save(tmp_path / "job", 2, key="\x1b[2J[red]\n").dir_of(2))
    (output := tmp_path / "out").write_text("earlier")
    for words in (["export", tmp_path / "job", output, "--force"], ["verify", tmp_path / "job"]):
        assert r"\x1b[2J[red]\n" in run(*words, code=1).output
    assert output.read_text() == "earlier" and len(os.listdir(tmp_path)) == 2


@pytest.mark.parametrize(
    "boxes",
    [
        [np.s_[3:5, 0:6, 0:4], np.s_[0:3, 0:6, 0:4]],
        [np.s_[0:5, 0:4, 0:4], np.s_[0:5, 4:6, 0:4]],
        [np.s_[0:2, 0:6, 0:4], np.s_[2:5, 0:6, 0:1], np.s_[2:5, 0:3, 1:4], np.s_[2:5, 3:6, 1:4]],
    ],
)
def test_export_merges_shards_along_any_dimension(tmp_path, boxes):
    run("export", save(tmp_path, 0, boxes).path, tmp_path / "out")
    assert load(tmp_path / "out") == {"w": WEIGHT.tolist()}


def test_export_merges_pipeline_stages_unless_their_keys_collide(tmp_path):
    run("export", save(tmp_path, 0, WHOLE * 2, "layer{rank}", stages=True).path, tmp_path / "all")
    assert load(tmp_path / "all") == {"layer0": WEIGHT.tolist(), "layer1": (WEIGHT + 1).tolist()}
    save(tmp_path, 1, WHOLE * 2, stages=True)
    assert "--rank" in run("export", tmp_path, tmp_path / "one", code=2).output
    run("export", tmp_path, tmp_path / "one", "--rank=1")
    assert load(tmp_path / "one") == {"w": (WEIGHT + 2).tolist()}


def test_a_renamed_copy_of_one_checkpoint_can_be_used(tmp_path, monkeypatch):
    monkeypatch.chdir(shutil.copytree(save(tmp_path / "job", 7).dir_of(7), tmp_path / "best"))
    assert run("verify", ".").stdout == "step 7: ok\n"


def test_progress_goes_to_stderr(tmp_path, monkeypatch):
    monkeypatch.setattr(common, "LOG_PROGRESS_S", 0)
    save(tmp_path, 1)
    for words in (["verify", tmp_path], ["export", tmp_path, tmp_path / "out"]):
        assert "step 1: 100%" in run(*words).stderr


def test_bad_arguments_are_named(tmp_path):
    assert "no checkpoints" in run("list", tmp_path).stdout
    assert "no checkpoints" in run("verify", tmp_path, code=1).output
    save(tmp_path, 1, dtype="complex32")
    (tmp_path / "taken").touch()
    for words, code, expected in [
        (["list", tmp_path / "typo"], 2, "typo"),
        (["list", "ftp://host/path"], 2, "s3://"),
        (["verify", tmp_path, "--step=3"], 2, "step 3"),
        (["export", tmp_path, tmp_path / "taken"], 2, "--force"),
        (["export", tmp_path, tmp_path / "typo/out"], 2, "typo"),
        (["export", tmp_path, tmp_path / "out", "--rank=4"], 2, "rank 4"),
        (["export", tmp_path, tmp_path / "out"], 1, "complex32"),
    ]:
        assert expected in run(*words, code=code).output


def test_an_export_takes_the_next_checkpoint_if_the_job_deletes_the_newest(tmp_path, monkeypatch):
    directory = save(tmp_path, 1)

    def advance(*_):
        save(tmp_path, 2)
        shutil.rmtree(directory.dir_of(1), ignore_errors=True)

    monkeypatch.setattr(StoredCheckpoint, "hold_files", advance)
    assert "Exported step 2" in run("export", tmp_path, tmp_path / "model.safetensors").output


def test_an_earlier_releases_checkpoint_gets_its_hyperparameters_from_a_file(tmp_path):
    torch = pytest.importorskip("torch")
    save(tmp_path, 1)
    words = "export", tmp_path, tmp_path / "model.ckpt", "--format=lightning"
    assert "pass --config with the run's hparams.yaml" in run(*words, code=2).output
    (tmp_path / "hparams.yaml").write_text("sizes: !!python/tuple [4, 5]")
    run(*words, "--config", tmp_path / "hparams.yaml")
    loaded = torch.load(tmp_path / "model.ckpt", weights_only=True)
    assert loaded["hyper_parameters"] == {"sizes": (4, 5)}
    assert loaded["state_dict"]["w"].tolist() == (WEIGHT + 1).tolist()
