"""Configuration files written for earlier releases keep their meaning.

The files configure the guard (the supervisor of worker processes) or the lighthouse (the coordination
server).
"""

from __future__ import annotations

import json
import shlex

import pytest

from procguard.config import ConfigLoader, load_lighthouse_config
from procguard.core import ProcessManager


def load_worker(directory, **settings):
    path = directory / "guard.yaml"
    path.write_text(json.dumps({"workers": [{"worker_id": "w", "command": "true", **settings}]}))
    loader = ConfigLoader(path)
    return loader.load().workers[0], [warning.key for warning in loader.warnings]


@pytest.mark.parametrize("command", ["echo data/*.tar", "echo $HOME", "echo $(id)", "find . -exec ls {} ;"])
def test_shell_syntax_in_a_worker_command_is_passed_literally_with_a_warning(tmp_path, command):
    worker, warnings = load_worker(tmp_path, command=command)
    assert (list(worker.command), warnings) == (shlex.split(command), ["workers[0].command"])


@pytest.mark.parametrize(("label", "warns"), [("training", False), ("notify", False), ("Notfy", True)])
def test_worker_type_accepts_any_label_but_warns_about_a_likely_typo(tmp_path, label, warns):
    worker, warnings = load_worker(tmp_path, worker_type=label)
    assert (worker.worker_type, bool(warnings)) == (label, warns)


@pytest.mark.parametrize("key", ["keys", "state_dir"])
@pytest.mark.parametrize(
    ("existing_dirs", "expected"), [([], "etc/d"), (["d"], "d"), (["d", "etc/d"], "etc/d")]
)
def test_relative_lighthouse_path_uses_the_working_directory_if_it_exists_only_there(
    tmp_path, monkeypatch, key, existing_dirs, expected
):
    """In all other cases, a relative path is resolved against the directory of the config file."""
    monkeypatch.chdir(tmp_path)
    for name in ("etc", *existing_dirs):
        (tmp_path / name).mkdir()
    path = tmp_path / "etc/lighthouse.yaml"
    path.write_text(f"{key}: d")
    assert getattr(load_lighthouse_config(path), key) == tmp_path / expected


@pytest.mark.parametrize(
    "recorded_hash", ["cb41b4a4f36d1bd8", "0ec4da257cf31af4"], ids=["b3093b4", "25e89d7"]
)
def test_config_hash_from_an_earlier_release_matches_until_the_worker_settings_change(
    tmp_path, recorded_hash
):
    """A restarted guard reattaches to a running worker whose config hash an earlier release recorded.

    The worker is reported as having an outdated configuration only after one of its settings changes.
    """
    settings = {"command": "sleep 200"}
    earlier = ProcessManager(tmp_path)
    earlier.register_worker_config("w", settings)
    earlier.start_worker("w")
    earlier.close(stop=False)
    record = tmp_path / "processes/w.json"
    record.write_text(json.dumps({**json.loads(record.read_text()), "config_hash": recorded_hash}))
    with ProcessManager(tmp_path) as manager:
        manager.register_worker_config("w", settings)
        assert manager.adopt() == ["w"]
        assert not manager.get_worker_status("w").outdated
        manager.register_worker_config("w", {**settings, "max_restarts": 1})
        assert manager.get_worker_status("w").outdated
