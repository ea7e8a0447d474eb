"""Runs ``trainer.py`` in one process per rank, and compares its checkpoints with plain PyTorch training."""

from __future__ import annotations

import json
import os
import signal
import time
import warnings
from contextlib import closing, suppress

import pytest
import torch
import torch.distributed.checkpoint as dcp
from click.testing import CliRunner
from torch.distributed.checkpoint.state_dict import get_state_dict

from procguard.main import main
from procguard.snapshots.directory import CheckpointDirectory
from procguard.system.network.servers import ReservedPort
from tests.adapters.torch.checkpointing import trainer
from tests.adapters.torch.jobs import require_fsdp2
from tests.forkserver import Child

DEADLINE_S = 90


def until(condition, details=lambda: ""):
    deadline = time.monotonic() + DEADLINE_S
    while not condition():
        assert time.monotonic() < deadline, details()
        time.sleep(0.01)


def assert_equals_reference(place, steps, prefix=None):
    """Check that a checkpoint, read with ``dcp.load``, equals plain PyTorch training for ``steps`` steps."""

    def named(model):
        return model if prefix is None else torch.nn.ModuleDict({prefix: model})

    model = named(trainer.setup()[0])
    keys = ("model", "optimizer")
    loaded = dict(zip(keys, get_state_dict(model, trainer.optimizers(model)[0]), strict=True))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # DCP warns about loading in a single process
        dcp.load(loaded, checkpoint_id=place)
    model, optimizer = trainer.reference(steps)
    expected = dict(zip(keys, get_state_dict(named(model), optimizer), strict=True))
    assert loaded["optimizer"].pop("param_groups") == expected["optimizer"].pop("param_groups")
    torch.testing.assert_close(loaded, expected, rtol=1e-9, atol=1e-12)


def exported(directory, *options):
    """Return the weights that ``procguard checkpoints export`` writes, as safetensors reads them."""
    safetensors, file = pytest.importorskip("safetensors.torch"), directory.with_suffix(".safetensors")
    result = CliRunner().invoke(
        main, ["checkpoints", "export", str(directory), str(file), "--force", *options]
    )
    assert result.exit_code == 0, result.output
    return safetensors.load(file.read_bytes())


class Runs:
    """Runs of the training script that share a checkpoint directory and an event journal."""

    def __init__(self, forkserver, directory):
        self._forkserver, self.directory = forkserver, directory
        self.checkpoints = CheckpointDirectory(directory / "checkpoints")
        self._children = []

    def start(self, *words, ranks=2, keepers=None, environ=None, **options):
        """Start one replica. ``keepers`` lists the snapshot keeper of each rank's node."""
        if "--fsdp" in words:
            require_fsdp2()
        with closing(ReservedPort()) as held:
            place = {"WORLD_SIZE": ranks, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": held.port}
        started = []
        for rank in range(ranks):
            child = Child(self.directory / f"{len(self._children)}.log")
            own = place | {"RANK": rank} | (keepers[rank].environment if keepers else {}) | (environ or {})
            arguments = [str(self.directory), "--options", json.dumps(options), *words]
            self._forkserver.start(child, arguments, {name: str(value) for name, value in own.items()})
            self._children.append(child)
            started.append(child)
        return started

    def wait(self, children):
        until(lambda: all(child.code is not None for child in children), self.logs)
        return [child.code for child in children]

    def run(self, *words, code=0, **options):
        codes = self.wait(self.start(*words, **options))
        assert set(codes) == {code}, self.logs()

    def events(self, name):
        journal = self.directory / "journal"
        lines = journal.read_text().split("\n")[:-1] if journal.exists() else []
        return [event for event in map(json.loads, lines) if event["event"] == name]

    def starts(self):
        """Return the step at which each replica started or resumed, in launch order."""
        return [event["step"] for event in self.events("start") if event["rank"] == 0]

    def assert_trained(self, steps):
        assert self.checkpoints.steps()[0] == steps, self.logs()
        assert_equals_reference(self.checkpoints.dir_of(steps), steps)

    def kill(self):
        for child in self._children:
            if child.pid and child.code is None:
                with suppress(ProcessLookupError):
                    os.kill(child.pid, signal.SIGKILL)
        self.wait(self._children)

    def logs(self):
        return "\n".join(
            f"--- {path.name}\n{path.read_text()[-2500:]}" for path in self.directory.glob("*.log")
        )
