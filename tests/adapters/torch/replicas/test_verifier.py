"""Which replica the checks after a heal and at the end of training name."""

from __future__ import annotations

from math import inf
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

pytest.importorskip("torch")

import torch

from procguard.adapters.torch.checkpointing.disk_writes import DiskWrites
from procguard.adapters.torch.replicas.verification.final_weights import outvoted_rows
from procguard.adapters.torch.replicas.verification.verifier import Verifier
from procguard.client.step.heal_check import HealCheck
from procguard.wire.divergence import StateChecksum
from procguard.wire.messages import Divergence


@pytest.mark.parametrize(("healed", "is_source_named"), [(("a",), False), (("a", "b"), True)])
def test_the_source_is_named_if_it_overrules_a_majority(caplog, healed, is_source_named):
    state = Mock(parts=lambda: {"model": {"weight": torch.ones(2)}}, progress=Mock(step=9))
    manager, model = Mock(replica_id=lambda: "a"), torch.nn.Linear(1, 1)
    verifier = Verifier(manager, state, lambda _: True, HealCheck(None), model, [], ["model"])
    current = SimpleNamespace(
        quorum=None,
        plan=Mock(divergence=Divergence(9, healed, ("c",), healed)),
        state_sum=StateChecksum(True, (1,), 8),
        state={"user": {"model": {"weight": torch.zeros(2)}}},
    )
    verifier.before_load(current)
    assert "'model.weight', and heals again" in caplog.text
    assert ("Most replicas differ from replica c" in caplog.text) == is_source_named


@pytest.mark.parametrize(
    ("values", "expected"),
    [
        ([1, 5, 1], (1,)),
        ([1e30, 1, 1 + 1e-6], (0,)),
        ([0, 0, 1], (2,)),
        ([0.5, 1, 1, 1, 2], (0, 4)),
        ([-inf, 1, 1, 2], (3,)),
        ([-inf, 1, 2], ()),
        ([1, 2, 3], ()),
        ([1 - 4e-5, 1, 1 + 8e-5], ()),
        ([1, 1, 2, 2], ()),
    ],
)
def test_only_a_strict_majority_of_the_compared_replicas_outvotes_final_weights(values, expected):
    table = torch.tensor([[[7.0] * 3, [value] * 3] for value in values], dtype=torch.float64)
    assert outvoted_rows(table, [1e-4, 1e-4]) == expected


def test_a_diverged_checkpoint_that_cannot_be_renamed_is_reported(caplog):
    directory = Mock(dir_of="step-{}".format, mark_diverged=Mock(side_effect=OSError("read-only")))
    DiskWrites.retract(Mock(_directory=directory, _last_step=11), "0")
    assert "Could not rename step-11, which may hold diverged weights: read-only" in caplog.text
