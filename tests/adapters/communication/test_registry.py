"""Creating a communication adapter from the ``communication`` section of the guard's configuration.

The guard is ProcGuard's process supervisor, and the adapter carries its workers' commands and heartbeats.
``adapter_type`` is a built-in name or the import path of a custom class, and ``adapter_config`` holds the
constructor arguments.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from procguard import ProcGuard
from procguard.adapters import (
    CommunicationAdapter,
    LighthouseAdapter,
    MockCommunicationAdapter,
    ZMQCommunicationAdapter,
)
from procguard.client import Heart
from procguard.config.worker import WorkerConfig
from procguard.errors import ConfigError
from procguard.guard.communication.registry import adapter_class, make_adapter
from procguard.guard.config.schema import (
    BUILT_IN_ADAPTERS,
    AdapterConfig,
    CommunicationConfig,
    GuardConfig,
    MonitoringConfig,
)
from tests.harness.waiting import until

MODULE = """
from procguard.adapters import MockCommunicationAdapter, CommunicationAdapter

class Mine(MockCommunicationAdapter):
    def __init__(self, colour="none", **more):
        super().__init__()
        self.colour, self.more = colour, more

class Strict(MockCommunicationAdapter):
    def __init__(self, colour):
        super().__init__()

class Fails(MockCommunicationAdapter):
    def __init__(self):
        raise OSError("no such queue")

class Half(CommunicationAdapter):
    pass

class Minimal(CommunicationAdapter):
    def send_command(self, worker_id, command, **kwargs):
        return (worker_id, command, kwargs) == ("w", "save", {"step": 3})

    def send_heartbeat(self, worker_id):
        return True

class Other:
    pass
"""


@pytest.fixture
def custom_modules(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Create user-defined adapter modules in the working directory."""
    (tmp_path / "my_adapters.py").write_text(MODULE)
    (tmp_path / "my_broken.py").write_text("1 / 0\n")
    (tmp_path / "my_needy.py").write_text("import no_such_library\n")
    monkeypatch.chdir(tmp_path)
    yield
    for name in ("my_adapters", "my_broken", "my_needy"):
        sys.modules.pop(name, None)


def make(communication: CommunicationConfig, **more: Any) -> CommunicationAdapter:
    return make_adapter(GuardConfig(communication=communication, **more))


def settings(adapter_type: str, **adapter_config: Any) -> CommunicationConfig:
    return CommunicationConfig(adapter_type=adapter_type, adapter_config=AdapterConfig(**adapter_config))


@pytest.mark.parametrize(
    ("name", "expected_class"),
    [("mock", MockCommunicationAdapter), ("zmq", ZMQCommunicationAdapter), ("lighthouse", LighthouseAdapter)],
)
def test_built_in_adapters_are_created_by_name(name: str, expected_class: type) -> None:
    assert name in BUILT_IN_ADAPTERS
    assert type(make(settings(name))) is expected_class
    assert type(make(settings(name, host="::1", port_base=4, timeout=5))) is expected_class


def test_a_worker_receives_the_configured_heartbeat_interval_when_it_connects_over_zmq() -> None:
    adapter = make(settings("zmq", port_base=0), monitoring=MonitoringConfig(interval=0.5))
    with adapter, closing(Heart(guard=adapter.environment("a")["PROCGUARD_GUARD"], worker_id="a")) as heart:
        adapter.register_worker("a")
        until(lambda: heart.beat() and heart.connected)
        assert heart._welcome is not None
        assert heart._welcome.settings.heartbeat_interval_s == 0.5
        assert heart._welcome.settings.heartbeat_timeout_s == 10.0


def test_the_replica_id_comes_from_a_workers_configured_env_and_defaults_to_its_worker_id() -> None:
    """``PROCGUARD_REPLICA_ID`` takes precedence over ``REPLICA_ID``."""
    workers = tuple(
        WorkerConfig(worker_id=worker_id, command=("x",), env=env)
        for worker_id, env in [
            ("a", {}),
            ("b", {"REPLICA_ID": "group-1"}),
            ("c", {"REPLICA_ID": "group-1", "PROCGUARD_REPLICA_ID": "group-2"}),
        ]
    )
    adapter = make(settings("lighthouse", job_id="j"), workers=workers)
    replica_ids = [adapter.environment(worker_id)["REPLICA_ID"] for worker_id in ("a", "b", "c")]
    assert replica_ids == ["a", "group-1", "group-2"]
    assert adapter.environment("a")["PROCGUARD_JOB_ID"] == "j"


def test_a_custom_adapter_is_constructed_with_exactly_the_arguments_in_adapter_config(
    custom_modules: None,
) -> None:
    made = make(settings("my_adapters:Mine", colour="red", host="h"))
    assert (made.colour, made.more) == ("red", {"host": "h"})  # type: ignore[attr-defined]
    assert "" in sys.path or str(Path.cwd()) not in sys.path


@pytest.mark.parametrize(
    ("import_path", "message"),
    [
        (
            "no_such_module:A",
            "no module 'no_such_module'.*PYTHONPATH",
        ),
        ("my_needy:A", "no module 'no_such_library'"),
        ("my_broken:A", "ZeroDivisionError"),
        ("my_adapters:Nobody", "no attribute Nobody"),
        ("my_adapters:Other", "not a CommunicationAdapter"),
        ("my_adapters:MODULE", "no attribute MODULE"),
        ("my_adapters:Half", "send_command, send_heartbeat"),
        ("my_adapters:Strict", "adapter_config: missing a required .*'colour'"),
        ("my_adapters:Fails", "OSError: no such queue"),
    ],
)
def test_a_custom_adapter_that_cannot_be_imported_or_instantiated_raises_a_config_error(
    custom_modules: None, import_path: str, message: str
) -> None:
    with pytest.raises(ConfigError, match=rf"communication\.adapter_type = '{import_path}'.*{message}"):
        make(settings(import_path))


def test_an_unknown_adapter_config_key_is_rejected_without_instantiating_the_adapter(
    custom_modules: None,
) -> None:
    with pytest.raises(ConfigError, match="got an unexpected keyword argument 'size'"):
        adapter_class(settings("my_adapters:Fails", size=3))
    assert adapter_class(settings("my_adapters:Fails")).__name__ == "Fails"


def test_the_guard_works_with_a_custom_adapter_that_implements_only_the_abstract_methods(
    custom_modules, tmp_path
):
    (tmp_path / "guard.yaml").write_text(
        "workers: [{worker_id: w, command: sleep 60}]\n"
        "communication: {adapter_type: 'my_adapters:Minimal'}\n"
        "state: {state_file: state.json}\n"
    )
    with closing(ProcGuard(tmp_path / "guard.yaml")) as guard:
        guard.initialize_components()
        guard.start_workers()
        assert guard.process_manager.get_worker_status("w").pid
        assert guard.communication_adapter.request("w", "save", {"step": 3}).ok
        assert not guard.communication_adapter.request("w", "save", {"step": 4}).ok
