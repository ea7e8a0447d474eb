"""Heals and saves the attributes that training has changed, for ``prepare(restore_attributes=True)``.

This is the discovery of one world (``state.attributes``), as a part of the Manager's state. It is not the
default, because a script may count on a restart to rebuild a view or to register a hook, and may keep values
that are meant to differ between replicas.

A record from inside a step or an epoch waits for the first step, and so replaces what the restarted script
has repeated until then. Any other record may lie *between epochs*. It is applied immediately, because the
code at the top of the next epoch must come after it.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Sequence
from typing import Any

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
    """The attributes of one rank's model and optimizers. The Manager calls the two ``step_`` methods.

    Args:
        replica: this replica's name, or an empty string if it has no peers.
        is_in_epoch: returns whether the script is inside a pass over ProcGuard's loader.
        is_read_during_steps: whether a peer may read the record during a forward pass.
    """

    def __init__(
        self,
        model: ModelState,
        optimizers: Sequence[Any],
        replica: str,
        is_in_epoch: Callable[[], bool],
        *,
        is_read_during_steps: bool,
    ) -> None:
        self._model = model
        self._optimizers = optimizers
        self._replica = replica
        self._is_in_epoch = is_in_epoch
        self._is_read_during_steps = is_read_during_steps
        self._attributes: Attributes | None = None
        """None until training begins, so that what the script sets up does not count as a change."""
        self._waiting: dict[str, Any] = {}
        self._has_trained = False
        self._is_in_step = False

    def step_begins(self) -> None:
        self._is_in_step = True
        self._apply_waiting()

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
        if not state:
            return
        record = state["record"]
        if state["replica"] != self._replica:  # each replica draws its own random numbers
            record = _filtered(record, lambda key, saved: not _holds(saved, _is_generator))
        self._waiting = state | {"record": record}
        self._has_trained = True
        if self._attributes is not None or state["is_between_epochs"]:
            self._apply_waiting()

    def _apply_waiting(self) -> None:
        if self._attributes is None:
            self._attributes = self._discover()
        if not self._waiting:
            return
        record = self._waiting["record"]
        self._waiting = {}
        with rng.preserved():
            lost = self._attributes.apply(record)
        if lost:
            _log.warning(
                "These attributes had changed during training, and cannot be restored: %s. If training "
                "depends on them, save them with manager.register_state_dict_fn()",
                join_names(lost, NAMES_MAX),
            )

    def _discover(self) -> Attributes:
        model = self._model.model
        optimizers = {f"optimizer {index}": optimizer for index, optimizer in enumerate(self._optimizers)}
        saved = set(model.modules()).difference(self._model.modules_with_unsaved_buffers())
        return Attributes(
            lambda: {"model": model, **optimizers},
            saved=[*saved, *optimizers.values()],
            rebuilds_caches=True,
            is_exact=True,
        )


def _is_generator(saved: Any) -> bool:
    return tag_of(saved) == "rng"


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
