"""Which entries count as repeated, and what the ledger remembers. Each ``Runs`` stands for a new process."""

from __future__ import annotations

import logging
import sys
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from procguard.adapters.auto.mode import Training
from procguard.adapters.auto.trackers import wandb
from procguard.adapters.auto.trackers.journal import Journal
from procguard.adapters.auto.trackers.ledger import DIRECTORY, Ledger
from procguard.adapters.auto.trackers.runs import Runs
from procguard.adapters.auto.trackers.scope import scope
from procguard.client.on_success import read_deferred
from procguard.snapshots.directory import CheckpointDirectory
from procguard.snapshots.format import Job
from procguard.snapshots.owners import claim


def new_entries(directory, earlier, position, logged):
    runs = Runs(directory)
    runs.ledger.set("run", "id")
    history = runs.history("run", earlier)
    with runs.following(Training({}, None, previous=0, follows_error=False, earlier_steps=0)):
        runs.load({"positions": {"run": position}, "closed": []})
        return "".join(each for each in logged if runs.is_new(history, each))


def add_checkpoint(directory, step):
    (path := CheckpointDirectory(directory).dir_of(step)).mkdir()
    return path


@pytest.mark.parametrize(
    ("earlier", "position", "logged", "new"),
    [
        ("abcd", 2, "cdef", "ef"),
        ("abcd", 2, "dxce", "xe"),
        ("aaaa", 3, "aaa", "aa"),
        ("abab", 4, "ab", "ab"),
        ("", 5, "aa", "aa"),
    ],
)
def test_only_entries_after_the_snapshot_count_as_repeated(tmp_path, earlier, position, logged, new):
    assert new_entries(tmp_path, earlier, position, logged) == new


def test_a_resume_continues_the_open_run_and_not_those_of_earlier_epochs(tmp_path):
    first, second = Runs(tmp_path), Runs(tmp_path)
    parent, ended, current = (first.ledger.next_run_key("run") for _ in range(3))
    first.has_ended = {parent: lambda: False, ended: lambda: True, current: lambda: False}
    assert second.ledger.next_run_key("run") == parent
    second.load(first.save())
    assert second.ledger.next_run_key("run") == current


def test_steps_are_logged_again_once_after_the_user_has_gone_back(tmp_path):
    _, newest = add_checkpoint(tmp_path, 1), add_checkpoint(tmp_path, 3)
    assert new_entries(tmp_path, "", 0, "abc") == "abc"
    newest.rmdir()
    assert new_entries(tmp_path, "abc", 1, "b") == "b"
    assert new_entries(tmp_path, "abcb", 1, "bc") == "c"


def test_a_job_whose_checkpoints_were_all_deleted_begins_new_runs(tmp_path):
    checkpoint = add_checkpoint(tmp_path, 1)
    new_entries(tmp_path, "", 0, "a")
    assert Ledger(tmp_path).get("run") == "id"
    checkpoint.rmdir()
    assert Ledger(tmp_path).get("run") is None


def test_a_second_job_does_not_touch_the_runs_of_the_directorys_running_job(tmp_path):
    Ledger(tmp_path).set("run", "first")
    with closing(claim(tmp_path, Job("running", ("elsewhere",)))):
        assert Ledger(tmp_path).first_value("run", "second") == "second"
    assert Ledger(tmp_path).get("run") == "first"


def test_each_program_of_a_shell_script_has_its_own_runs(tmp_path, monkeypatch):
    found = []
    for process, program in enumerate(["prepare.py", "train.py"] * 2):
        monkeypatch.setattr(sys.modules["__main__"], "__file__", program, raising=False)
        ledger = Ledger(tmp_path)
        found.append(ledger.first_value(ledger.next_run_key("run"), process))
    assert found == [0, 1, 0, 1]


def test_an_exit_with_an_unknown_status_finishes_the_job_once_the_launcher_confirms_it(tmp_path, monkeypatch):
    monkeypatch.setenv("PROCGUARD_ON_SUCCESS_FILE", str(tmp_path / "deferred"))
    for launch in range(2):  # the first launch's confirmation must not count for the second
        new_entries(tmp_path, "", 0, "a")
        Ledger(tmp_path).record_end(is_certain=False)
        assert Ledger(tmp_path).was_unfinished
        directory, name, text = read_deferred(tmp_path / "deferred")[launch].file
        Path(directory, name).write_text(text)
        assert not Ledger(tmp_path).was_unfinished


def test_a_job_without_trackers_writes_nothing(tmp_path):
    with (runs := Runs(tmp_path)).following(
        Training({}, None, previous=0, follows_error=False, earlier_steps=0)
    ):
        runs.save()
    runs.script_ended()
    assert not list(tmp_path.iterdir())


@pytest.mark.parametrize("name", [DIRECTORY, f"{DIRECTORY}/rank-0.json"])
def test_an_unusable_ledger_causes_one_warning(tmp_path, caplog, name):
    (tmp_path / name).parent.mkdir(exist_ok=True)
    (tmp_path / name).write_text("damaged")
    assert new_entries(tmp_path, "", 0, "ab") == "ab"
    assert [each.levelno for each in caplog.records] == [logging.WARNING]


def test_a_journal_continues_after_an_interrupted_write(tmp_path):
    (journal := Journal(path := tmp_path / "journal")).extend([[1], [2, 2]])
    path.write_bytes(path.read_bytes()[:-2])
    journal.extend([[3]])
    assert list(journal) == [[1], [3]]


@contextmanager
def online_run(directory, rows, position):
    """A stand-in for an online wandb run, whose server has received ``rows``."""

    def init(id=None, resume=None):
        assert (id, resume) == (("first", "allow") if rows else (None, None))
        run = SimpleNamespace(id="first", step=len(rows), offline=False, disabled=False, config={})
        run._metric_callback = None
        return type("Run", (), vars(run) | {"_log": lambda _, data, **__: rows.append(data["loss"])})()

    library = SimpleNamespace(init=init, Config=SimpleNamespace(_sanitize=print))
    wandb.patch_init(library)
    scope.enable({"checkpoint_dir": directory})
    try:
        with scope.following(Training({}, None, previous=0, follows_error=False, earlier_steps=0)):
            scope.runs().load({"positions": {"wandb first": position}, "closed": []})
            yield library.init()
    finally:
        scope.disable()


@pytest.mark.parametrize("received", [1, 4, 5])
def test_an_online_wandb_run_gets_the_rows_that_its_server_lacks(tmp_path, received):
    rows = []
    with online_run(tmp_path, rows, 0) as run:
        for step in range(5):
            run._log({"loss": step})
    del rows[received:]
    with online_run(tmp_path, rows, 3) as run:
        for step in range(3, 7):
            run._log({"loss": step})
    assert rows == list(range(7))


@pytest.mark.parametrize("fails_early", [False, True])
def test_after_a_bug_in_a_patch_the_tracker_gets_each_entry_once(
    tmp_path, monkeypatch, internal_errors, fails_early
):
    def wrapper(runs, original, entry):
        if not fails_early:
            original(entry)
        raise KeyError("a bug")

    entries = []
    tracker = SimpleNamespace(log=entries.append)
    monkeypatch.setattr(scope, "runs", lambda: Runs(tmp_path))
    scope.patch(tracker, "log", wrapper)
    tracker.log(1)
    tracker.log(2)
    assert entries == [1, 2]
    assert len(internal_errors()) == 1


def test_a_trackers_own_error_reaches_the_script(tmp_path, monkeypatch):
    tracker = SimpleNamespace(log=float)
    monkeypatch.setattr(scope, "runs", lambda: Runs(tmp_path))
    scope.patch(tracker, "log", lambda runs, original, entry: original(entry))
    with pytest.raises(ValueError, match="loss"):
        tracker.log("loss")
