"""``install()`` replaces torchft's coordination classes with ProcGuard's implementations.

The launcher, ``python -m procguard.adapters.torchft``, calls ``install()`` and then runs a training script.
No test here imports the real torchft, which ``tests/test_torchft.py`` covers.
"""

from __future__ import annotations

import os
import sys
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import Any

import pytest

from procguard.adapters import torchft as adapter
from procguard.adapters.torchft import __main__ as command
from procguard.adapters.torchft import installation
from procguard.errors import ConfigError, UsageError

needs_torch = pytest.mark.skipif(find_spec("torch") is None, reason="torch is not installed")


class ManagerClient:
    """A stand-in for torchft's original class."""


class ManagerServer:
    """A stand-in for torchft's original class."""


class LighthouseServer:
    """A stand-in for torchft's original class."""


class Gloo:
    """A stand-in for torchft's process group."""


class Manager:
    """A stand-in for torchft's Manager."""

    def __init__(self, client: Any) -> None:
        self._client = client
        self._group_rank = 1
        self._pg = SimpleNamespace(allreduce=print, reconfigure=None, abort=None, errored=None)
        self.is_shut = False

    def shutdown(self, wait: bool = True) -> None:
        self.is_shut = True


@pytest.fixture
def fake_torchft(monkeypatch: pytest.MonkeyPatch) -> dict[str, Any]:
    """Put fake torchft modules in ``sys.modules`` and return them by name."""
    contents: dict[str, dict[str, Any]] = {
        "torchft": {},
        "torchft._torchft": {
            "ManagerClient": ManagerClient,
            "ManagerServer": ManagerServer,
            "LighthouseServer": LighthouseServer,
        },
        "torchft.coordination": {"LighthouseServer": LighthouseServer},
        "torchft.manager": {
            "Manager": type("Manager", (Manager,), {}),
            "ManagerClient": ManagerClient,
            "ManagerServer": ManagerServer,
        },
        "torchft.process_group": {
            "ProcessGroupGloo": Gloo,
            "create_store_client": lambda address: address,
            "ReconfigureOptions": object,
        },
    }
    modules: dict[str, Any] = {}
    for name, content in contents.items():
        module = ModuleType(name)
        module.__path__ = []
        vars(module).update(content)
        monkeypatch.setitem(sys.modules, name, module)
        modules[name] = module
    monkeypatch.setattr(os, "environ", dict(os.environ))
    return modules


@needs_torch
def test_install_replaces_the_server_and_client_classes_in_every_torchft_module_that_has_them(
    fake_torchft: dict[str, Any],
) -> None:
    installation.install()
    assert fake_torchft["torchft._torchft"].ManagerServer is adapter.ManagerServer
    assert fake_torchft["torchft.manager"].ManagerClient is adapter.ManagerClient
    assert fake_torchft["torchft.coordination"].LighthouseServer is adapter.LighthouseServer
    assert fake_torchft["torchft.process_group"].ProcessGroupGloo is Gloo


@needs_torch
def test_a_patched_manager_registers_its_rank_and_process_group_and_shuts_down_its_client(
    fake_torchft: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """torchft's ``Manager`` registers with its ``ManagerClient`` on construction.

    A second ``install()`` does not patch the ``Manager`` again.
    """
    installation.install()
    begin = fake_torchft["torchft.manager"].Manager.__init__
    installation.install()
    assert fake_torchft["torchft.manager"].Manager.__init__ is begin, "a second install() has no effect"
    calls: list[Any] = []
    client = object.__new__(adapter.ManagerClient)
    monkeypatch.setattr(
        adapter.ManagerClient, "register_rank", lambda self, rank, ends: calls.append((rank, ends))
    )
    monkeypatch.setattr(adapter.ManagerClient, "shutdown", lambda self: calls.append("left"))
    manager = fake_torchft["torchft.manager"].Manager(client)
    ((rank, aborting),) = calls
    assert (rank, aborting._pg) == (1, manager._pg)
    manager.shutdown(wait=False)
    assert manager.is_shut and calls[-1] == "left"


def test_unset_torchft_environment_variables_are_filled_in_from_their_procguard_equivalents() -> None:
    environ = {
        "PROCGUARD_LIGHTHOUSE": "host:1",
        "PROCGUARD_TIMEOUT_SEC": "1.5",
        "PROCGUARD_QUORUM_TIMEOUT_SEC": "30",
        "TORCHFT_QUORUM_TIMEOUT_SEC": "7",
        "PROCGUARD_QUORUM_RETRIES": "3",
        "PROCGUARD_MANAGER_PORT": "0",
    }
    installation._set_env_defaults(environ)
    torchft_variables = {name: text for name, text in environ.items() if name.startswith("TORCHFT_")}
    assert torchft_variables == {
        "TORCHFT_LIGHTHOUSE": "http://host:1",
        "TORCHFT_TIMEOUT_SEC": "2",
        "TORCHFT_QUORUM_TIMEOUT_SEC": "7",
        "TORCHFT_QUORUM_RETRIES": "3",
        "TORCHFT_MANAGER_PORT": "0",
    }
    with pytest.raises(ConfigError, match="PROCGUARD_TIMEOUT_SEC"):
        installation._set_env_defaults({"PROCGUARD_TIMEOUT_SEC": "soon"})


def test_install_raises_an_error_with_a_pip_hint_if_torchft_cannot_be_imported(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setitem(sys.modules, "torchft._torchft", None)
    with pytest.raises(UsageError, match=r"torchft cannot be imported .*; pip install torchft-nightly"):
        installation.install()


def test_install_raises_an_error_that_names_a_required_function_that_torchft_lacks(
    fake_torchft: dict[str, Any],
) -> None:
    del fake_torchft["torchft.process_group"].create_store_client
    with pytest.raises(UsageError, match=r"torchft\.process_group\.create_store_client"):
        installation.install()


def test_the_launcher_calls_install_and_then_runs_a_script_or_module_as_python_would(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(command, "install", lambda: print("installed"))
    monkeypatch.setattr(sys, "argv", ["before"])
    monkeypatch.setattr(sys, "path", ["before", *sys.path[1:]])
    script = tmp_path / "train.py"
    script.write_text("import sys; print(__name__, sys.argv[1:], sys.path[0])")
    command.main([str(script), "-m", "--flag"])
    assert capsys.readouterr().out == f"installed\n__main__ ['-m', '--flag'] {tmp_path}\n"
    command.main(["-m", "this"])
    assert "The Zen of Python" in capsys.readouterr().out


def test_the_launcher_exits_with_a_message_if_arguments_the_script_or_torchft_are_missing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """With ``--help``, the launcher prints its usage."""
    with pytest.raises(SystemExit, match=r"usage: torchrun .* -m procguard"):
        command.main([])
    with pytest.raises(SystemExit, match=r"nowhere\.py"):
        command.main(["nowhere.py"])
    monkeypatch.setitem(sys.modules, "torchft._torchft", None)
    with pytest.raises(SystemExit, match="Error: torchft cannot be imported"):
        command.main([__file__])
    command.main(["--help"])
    assert "usage:" in capsys.readouterr().out


def test_every_exported_class_has_an_args_docstring_and_unknown_names_raise_attribute_error() -> None:
    for name in set(adapter.__all__) - {"install"}:
        assert "Args:" in str(getattr(adapter, name).__doc__), name
    with pytest.raises(AttributeError, match="has no attribute 'Lighthouse'"):
        _ = adapter.Lighthouse


@needs_torch
@pytest.mark.parametrize("error", [None, RuntimeError("aborted")])
def test_ddps_hook_raises_only_if_the_step_has_not_failed(fake_torchft, monkeypatch, error):
    def comm_hook(state, bucket):
        raise AssertionError("no future")

    ddp = type("DistributedDataParallel", (), {"_comm_hook": staticmethod(comm_hook)})
    monkeypatch.setitem(sys.modules, "torchft.ddp", SimpleNamespace(DistributedDataParallel=ddp))
    installation.install()
    arguments = SimpleNamespace(errored=lambda: error), SimpleNamespace(buffer=lambda: "gradients")
    if error:
        assert ddp._comm_hook(*arguments).wait() == "gradients"
    else:
        with pytest.raises(AssertionError, match="no future"):
            ddp._comm_hook(*arguments)
