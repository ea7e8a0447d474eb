"""Runs ``trainer.py`` in one process per rank, and compares its checkpoints with plain PyTorch training."""

from __future__ import annotations

import json
import warnings

import pytest
import torch
import torch.distributed.checkpoint as dcp
from click.testing import CliRunner
from torch.distributed.checkpoint.state_dict import get_state_dict

from procguard.main import main
from procguard.snapshots.directory import CheckpointDirectory
from tests.adapters.torch.checkpointing import trainer
from tests.adapters.torch.jobs import require_fsdp2
from tests.harness.job import Job
from tests.harness.ports import reserve_ports
from tests.harness.waiting import LONG_DEADLINE_S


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
    return {key: each.clone() for key, each in safetensors.load_file(file).items()}


class Runs(Job):
    """Runs of the training script that share a checkpoint directory and an event journal."""

    deadline_s = LONG_DEADLINE_S

    def __init__(self, forkserver, directory):
        super().__init__(directory)
        self._forkserver = forkserver
        self.checkpoints = CheckpointDirectory(directory / "checkpoints")

    def start(self, *words, ranks=2, keepers=None, environ=None, **options):
        """Start one replica. ``keepers`` lists the snapshot keeper of each rank's node."""
        if "--fsdp" in words:
            require_fsdp2()
        place = {"WORLD_SIZE": ranks, "MASTER_ADDR": "127.0.0.1", "MASTER_PORT": reserve_ports()}
        arguments = self.directory, "--options", json.dumps(options), *words
        started = []
        for rank in range(ranks):
            own = place | {"RANK": rank} | (keepers[rank].environment if keepers else {}) | (environ or {})
            started.append(self.fork(self._forkserver, *arguments, **own))
        return started

    def run(self, *words, code=0, **options):
        codes = self.wait(self.start(*words, **options))
        assert set(codes) == {code}, self.logs()

    def events(self, name):
        return [event for event in map(json.loads, self.lines("journal")) if event["event"] == name]

    def starts(self):
        """Return the step at which each replica started or resumed, in launch order."""
        return [event["step"] for event in self.events("start") if event["rank"] == 0]

    def assert_trained(self, steps):
        assert self.checkpoints.steps()[0] == steps, self.logs()
        assert_equals_reference(self.checkpoints.dir_of(steps), steps)
