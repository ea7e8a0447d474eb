"""Heals and saves the attributes of ``prepare()``'s models and optimizers that training has changed.

This is the discovery of one world (``state.attributes``), as a part of the Manager's state. Training begins
with the first step, so whatever the script sets up before that stays its own. A record that arrives earlier,
from a checkpoint or a peer, waits until then.

A record from inside a step or an epoch replaces whatever the restarted script has rebuilt. Any other record
may lie *between epochs*, so the code at the top of the next epoch must come after it. ``manager.steps()`` and
``loader.epochs()`` apply it before that code. With another loop, it waits for the first step, and then leaves
out the attributes that the script has changed since ``prepare()``.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

from torch import nn

from procguard.adapters.torch.replicas.manager.resumed_state import clone_state
from procguard.adapters.torch.state import rng
from procguard.adapters.torch.state.attributes import Attributes, AttributesRecord
from procguard.adapters.torch.state.model import ModelState
from procguard.adapters.torch.state.values import tag_of
from procguard.arrays.dtensors import is_dtensor
from procguard.client.healing.state_tree import by_path
from procguard.system.logs import once_per_console
from procguard.system.text import join_names

ATTRIBUTES_PART = "model attributes"
NAMES_MAX = 20

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class ModelAttributes:
    """One rank's attributes. The Manager calls ``loop_begins``, ``step_begins`` and ``step_ended``.

    Args:
        replica: this replica's name, or an empty string if it has no peers.
        is_in_epoch: returns whether the script is inside a pass over ProcGuard's loader.
        accepts_peers: False if the script has state that is meant to differ between replicas. ProcGuard
            cannot tell which attributes hold it.
        is_read_during_steps: whether a peer may read the record during a forward pass.
    """

    def __init__(
        self,
        model: ModelState,
        optimizers: Sequence[Any],
        replica: str,
        is_in_epoch: Callable[[], bool],
        *,
        accepts_peers: bool,
        is_read_during_steps: bool,
    ) -> None:
        self._model = model
        self._optimizers = optimizers
        self._replica = replica
        self._is_in_epoch = is_in_epoch
        self._accepts_peers = accepts_peers
        self._is_read_during_steps = is_read_during_steps
        self._attributes: Attributes | None = None
        self._waiting: dict[str, Any] = {}
        self._since_load: Attributes | None = None
        """Shows what the script changes while a record from between epochs is waiting."""
        self._has_trained = False
        self._is_in_step = False

    def loop_begins(self) -> None:
        if self._since_load is not None:
            self._since_load = None
            self._begin_training()

    def step_begins(self) -> None:
        self._is_in_step = True
        if self._attributes is None:
            self._begin_training()

    def _begin_training(self) -> None:
        self._attributes = self._discover()
        if self._waiting:
            record = self._waiting["record"]
            if self._since_load is not None:
                record = _without(record, _without_generators(self._since_load.save()))
            self._apply(record)
        self._waiting = {}
        self._since_load = None

    def step_ended(self) -> None:
        self._is_in_step = False
        self._has_trained = True

    def save(self) -> dict[str, Any]:
        """Return an empty dict if nothing has changed, as when the replicas synchronize at the start."""
        if self._attributes is None or not self._has_trained:
            return self._waiting
        with rng.preserved():
            record = self._attributes.save()
        # A rank could not place a peer's shards, and the script sets the training mode itself.
        record = _filtered(record, lambda key, saved: key != "training" and not _holds(saved, is_dtensor))
        if not (record["members"] or record["declared"]):
            return {}
        if self._is_read_during_steps:
            record = clone_state(record)
        is_between_epochs = not (self._is_in_step or self._is_in_epoch())
        return {"record": record, "replica": self._replica, "is_between_epochs": is_between_epochs}

    def load(self, state: dict[str, Any]) -> None:
        self._waiting = {}
        self._since_load = None
        is_own = state.get("replica") == self._replica
        if not state or not (is_own or self._accepts_peers):
            return
        record = state["record"]
        if not is_own:  # each replica draws its own random numbers
            record = _without_generators(record)
        self._has_trained = True
        if self._attributes is not None:
            self._apply(record)
        else:
            self._waiting = state | {"record": record}
            self._since_load = self._discover() if state["is_between_epochs"] else None

    def _discover(self) -> Attributes:
        model: nn.Module = self._model.model
        optimizers = {f"optimizer {index}": optimizer for index, optimizer in enumerate(self._optimizers)}
        saved = set(model.modules()).difference(self._model.modules_with_unsaved_buffers())
        return Attributes(
            lambda: {"model": model, **optimizers},
            saved=[*saved, *optimizers.values()],
            rebuilds_caches=True,
            is_exact=True,
        )

    def _apply(self, record: AttributesRecord) -> None:
        assert self._attributes is not None
        with rng.preserved():
            lost = self._attributes.apply(record)
        if lost:
            _log.warning(
                "These attributes had changed during training, and cannot be restored: %s. If training "
                "depends on them, save them with manager.register_state_dict_fn()",
                join_names(lost, NAMES_MAX),
            )


def _without_generators(record: AttributesRecord) -> AttributesRecord:
    return _filtered(record, lambda key, saved: not _holds(saved, lambda part: tag_of(part) == "rng"))


def _holds(saved: Any, matches: Callable[[Any], bool]) -> bool:
    return any(map(matches, by_path(saved).values()))


def _filtered(record: AttributesRecord, keeps: Callable[[str, Any], bool]) -> AttributesRecord:
    """Return the members and state dicts for which ``keeps(key, saved)`` is true."""
    members = {
        path: kept
        for path, saved_members in record["members"].items()
        if (kept := {key: saved for key, saved in saved_members.items() if keeps(key, saved)})
    }
    declared = {path: saved for path, saved in record["declared"].items() if keeps(path, saved)}
    return AttributesRecord(members=members, replaced=record["replaced"], declared=declared)


def _without(record: AttributesRecord, dropped: AttributesRecord) -> AttributesRecord:
    members = {
        path: {key: saved for key, saved in entries.items() if key not in dropped["members"].get(path, ())}
        for path, entries in record["members"].items()
    }
    declared = {path: saved for path, saved in record["declared"].items() if path not in dropped["declared"]}
    return AttributesRecord(members=members, replaced=record["replaced"], declared=declared)
