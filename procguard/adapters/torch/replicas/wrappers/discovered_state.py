"""Heals, saves and rolls back the LR schedulers and ``GradScaler`` objects that a script has not registered.

To *heal* is to copy state to a replica that is behind.

An optimizer holds no reference to its schedulers, so they are discovered with ``gc.get_referrers``.

That search is slow, so it runs only at the start, when loaded state has no owner yet, when a known scheduler
is gone, and when the learning rate changes for no known reason. The script steps these schedulers itself,
even after a discarded step. Each step therefore begins with a snapshot, to which ``undo`` returns.

In each step, the calls are ``before_step``, ``step_began``, ``before_update`` and ``step_ended``.
``PreparedStep`` makes the third call, and the Manager the others. A scheduler's ``last_epoch`` counts its
``step()`` calls, so a change shows that it has stepped.
"""

from __future__ import annotations

import logging
import weakref
from collections import Counter
from collections.abc import Sequence
from typing import Any, NamedTuple

import torch
import torch.distributed as dist
from torch.amp.grad_scaler import GradScaler
from torch.optim.lr_scheduler import ReduceLROnPlateau

from procguard.adapters.torch import internals
from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.replicas.loop.state import loop_of
from procguard.adapters.torch.replicas.manager.resumed_state import (
    clone_state,
    clone_values,
    copy_hyperparameters,
    restore_hyperparameters,
)
from procguard.adapters.torch.replicas.manager.training_manager import TrainingManager
from procguard.client.healing.stream import encode
from procguard.errors import UnsupportedState, UsageError
from procguard.system.logs import once_per_console

STATE_DICT_KEY = "discovered"
SCHEDULER_METHODS = ("step", "state_dict", "load_state_dict")
PLATEAU_FIELDS = ("best", "num_bad_epochs", "cooldown_counter")
SEARCH_BACKOFF = 16
"""Some loops set the rate manually in every step, so only change 1, 16, 256, ... starts a search."""

_log = logging.getLogger(__name__)
_log.addFilter(once_per_console)


class _Snapshot(NamedTuple):
    """The schedulers' states and the parameter groups' hyperparameters at the start of a step."""

    schedulers: dict[str, Any]
    groups: list[dict[str, Any]]
    managed_last_epochs: list[Any]
    """The ``last_epoch`` of each scheduler in ``managed_schedulers``."""


class DiscoveredState:
    """Tracks this rank's scalers and schedulers, except the ``managed_schedulers`` passed to ``prepare()``.

    A scheduler may refer to one of ProcGuard's optimizer ``wrappers`` instead of its optimizer.
    """

    def __init__(
        self, manager: TrainingManager, optimizers: Sequence[Any], managed_schedulers: Sequence[Any]
    ) -> None:
        self._manager = manager
        self._optimizers = optimizers
        self._managed = managed_schedulers
        self._loop = loop_of(manager)
        self._schedulers: weakref.WeakValueDictionary[str, Any] = weakref.WeakValueDictionary()
        self._scalers: list[Any] = []
        self.wrappers: list[Any] = []
        self._pending_states: dict[str, Any] = {}
        """State dicts from a peer or checkpoint, for schedulers and scalers that are not yet discovered."""
        self._snapshot: _Snapshot | None = None
        self._scaler_snapshots: list[Any] = []
        self._needs_rollback = False
        self._has_stepped = False
        self._schedules_first = False
        """Whether the script steps its scheduler before its optimizer, as seen in the first step."""
        self._synced_last_epochs: dict[str, int] = {}
        """Each scheduler's ``last_epoch`` when its state was last loaded or synchronized across replicas."""
        self._unexplained_lr_changes = 0
        self._search_threshold = 1
        manager.register_plain_part(STATE_DICT_KEY, self._load, self._state)
        manager.loop_state = self

    def resumed(self) -> None:
        """Have the first step undo a script's fast-forwarding of a scheduler that is already restored.

        An example is ``for _ in range(manager.current_step()): scheduler.step()`` before the loop.
        """
        self._needs_rollback = True
        self._snapshot = self._take_snapshot()

    def state_replaced(self) -> None:
        """Forget what ``undo`` would restore, because newly loaded state supersedes it."""
        self._snapshot = None
        self._needs_rollback = False
        self._scaler_snapshots = []
        self._pending_states.clear()

    def before_step(self) -> None:
        """Bring the schedulers and scalers up to date before their state is sent to peers or saved."""
        if not self._has_stepped or self._may_have_new_scheduler():
            self._search()
        self.undo()
        self.sync_plateau_schedulers()

    def step_began(self) -> None:
        self._snapshot = self._take_snapshot()

    def before_update(self) -> None:
        """Warn if a scheduler has stepped too late for the state that was captured when the step began.

        ::

            optimizer.step()
            optimizer.zero_grad()    # begins the next step, and captures the state
            scheduler.step()         # too late: a restart from that state loses this call

        In contrast, a loop that steps its scheduler before its optimizer from the first step on is safe,
        because a restarted script makes that call again.
        """
        position = self._loop.position
        # In an iteration of ``manager.steps()``, the state was captured at its top, so no call is too late.
        if self._snapshot is None or position.is_in_iteration or not self._has_advanced(self._snapshot):
            return
        if not self._has_stepped:
            self._schedules_first = True
        if not self._schedules_first and self._loop.driver.can_restart:  # it has peers or checkpoints
            self._loop.guesses.on_late_scheduler()  # logs the warning, once

    def step_ended(self, *, committed: bool) -> None:
        """Record whether the step committed. Call this before the loop updates its ``GradScaler``."""
        self._has_stepped = True
        self._needs_rollback = not committed
        self._scaler_snapshots = [] if committed else [scaler.state_dict() for scaler in self._scalers]
        if committed and self._pending_states:
            self._search()
            # A scaler's state keeps waiting, because ``use_scaler`` may still identify its owner.
            for name in [name for name in self._pending_states if not name.startswith("scaler")]:
                _log.warning("The script has no %s any more; its state is dropped", name)
                del self._pending_states[name]

    def undo(self) -> None:
        """Roll back the schedulers and scalers after a discarded step or a resume. Otherwise, do nothing."""
        scaler_states = self._scaler_snapshots
        self._scaler_snapshots = []
        for scaler, state in zip(self._scalers, scaler_states, strict=False):
            scaler.load_state_dict(state)
        if not self._needs_rollback or self._snapshot is None:
            return
        for name, state in self._snapshot.schedulers.items():
            scheduler = self._schedulers.get(name)
            if scheduler is not None and _last_epoch(scheduler) != state.get("last_epoch"):
                held_tensors.load_state(scheduler, clone_state(state))
                self._restore_groups(self._snapshot)

    def use_scaler(self, scaler: Any) -> None:
        """Register the scaler. If its saved scale differs, this step's gradients are wrong, so discard it."""
        if not any(known is scaler for known in self._scalers):
            scale = scaler.get_scale()
            self._add_scaler(scaler)
            if scaler.get_scale() != scale and self._manager.is_in_step():
                self._manager.heal_again("its GradScaler had not been restored yet")

    def sync_plateau_schedulers(self) -> None:
        """Keep learning rates equal by broadcasting the first replica's ``ReduceLROnPlateau`` state."""
        for name, scheduler in sorted(self._live_schedulers()):
            synced = self._synced_last_epochs.get(name, 0)
            if not isinstance(scheduler, ReduceLROnPlateau) or synced == scheduler.last_epoch:
                continue
            self._synced_last_epochs[name] = scheduler.last_epoch
            # Each replica has stepped this scheduler with its own metric, so their decisions may differ.
            groups = scheduler.optimizer.param_groups
            own = [float(getattr(scheduler, field)) for field in PLATEAU_FIELDS]
            own += [float(group["lr"]) for group in groups]
            values = (self._manager.gather_between_steps(own) or [own])[0]
            if dist.is_initialized() and dist.get_world_size() > 1:
                shared = torch.tensor(values, dtype=torch.float64, device=self._loop.device)
                dist.broadcast(shared, 0)
                values = shared.tolist()
            best, bad_epochs, cooldown, *rates = values
            scheduler.best = best
            scheduler.num_bad_epochs = int(bad_epochs)
            scheduler.cooldown_counter = int(cooldown)
            for group, rate in zip(groups, rates, strict=True):
                restore_hyperparameters(group, {"lr": rate})
            internals.set_last_lr(scheduler, [clone_state(group["lr"]) for group in groups])

    def _live_schedulers(self) -> list[tuple[str, Any]]:
        return list(self._schedulers.items()) if self._schedulers else []  # iterating is slow even if empty

    def _objects(self) -> dict[str, Any]:
        return dict(self._schedulers) | {f"scaler {i}": scaler for i, scaler in enumerate(self._scalers, 1)}

    def _state(self) -> dict[str, Any]:
        return self._pending_states | {
            name: held_tensors.state_of(stateful) for name, stateful in self._objects().items()
        }

    def _load(self, state: dict[str, Any]) -> None:
        self.state_replaced()
        self._pending_states = dict(state)
        if not state.keys() <= self._objects().keys():
            self._search()
        for name, stateful in self._objects().items():
            self._load_pending(name, stateful)

    def _load_pending(self, name: str, target: Any) -> bool:
        if name not in self._pending_states:
            return False
        held_tensors.load_state(target, self._pending_states.pop(name))
        self._synced_last_epochs[name] = _last_epoch(target)
        return True

    def _add_scaler(self, scaler: Any) -> None:
        self._scalers.append(scaler)
        self._loop.has_scaler = True
        self._load_pending(f"scaler {len(self._scalers)}", scaler)

    def _groups(self) -> list[dict[str, Any]]:
        return [group for optimizer in self._optimizers for group in optimizer.param_groups]

    def _take_snapshot(self) -> _Snapshot:
        # Without a scheduler, there is nothing to roll back, and the rate suffices to notice a new one.
        keeps_all = self._schedulers or self._pending_states
        groups = [
            copy_hyperparameters(group) if keeps_all else {"lr": clone_state(group.get("lr"))}
            for group in self._groups()
        ]
        states = {
            name: clone_values(held_tensors.state_of(scheduler))
            for name, scheduler in self._live_schedulers()
        }
        return _Snapshot(states, groups, [_last_epoch(scheduler) for scheduler in self._managed])

    def _restore_groups(self, snapshot: _Snapshot) -> None:
        for group, values in zip(self._groups(), snapshot.groups, strict=False):
            restore_hyperparameters(group, values)

    def _has_advanced(self, snapshot: _Snapshot) -> bool:
        return any(
            name in snapshot.schedulers
            and _last_epoch(scheduler) != snapshot.schedulers[name].get("last_epoch")
            for name, scheduler in self._live_schedulers()
        )

    def _may_have_new_scheduler(self) -> bool:
        """Return whether a search is due, because a scheduler is gone or a rate has changed unexplained."""
        snapshot = self._snapshot
        # A managed scheduler that has stepped explains any change of the rate.
        if snapshot is None or snapshot.managed_last_epochs != [
            _last_epoch(scheduler) for scheduler in self._managed
        ]:
            return False
        if snapshot.schedulers.keys() != dict(self._live_schedulers()).keys():
            return True
        if self._has_advanced(snapshot):
            return False
        pairs = zip(self._groups(), snapshot.groups, strict=False)
        if all(
            not isinstance(rate := group.get("lr"), float) or rate == old.get("lr") for group, old in pairs
        ):
            return False
        self._unexplained_lr_changes += 1
        if self._unexplained_lr_changes < self._search_threshold:
            return False
        self._search_threshold *= SEARCH_BACKOFF
        return True

    def _search(self) -> None:
        """Find new schedulers and a missing scaler, and load any state that is waiting for them."""
        objects = _referrers([*self._optimizers, *self.wrappers])
        for name, scheduler in self._named([*filter(self.acts_on_optimizer, objects)]).items():
            if self._schedulers.get(name) is not scheduler and self._can_send(scheduler):
                self._schedulers[name] = scheduler
                if self._manager.has_checkpoints:
                    self._manager.settings.add_scheduler(f"the {name}", scheduler)
                self._unexplained_lr_changes = 0
                self._search_threshold = 1
                if self._load_pending(name, scheduler) and self._snapshot is not None:
                    self._snapshot.schedulers[name] = clone_state(held_tensors.state_of(scheduler))
                    # The new scheduler's constructor reset the learning rates, so restore them.
                    self._restore_groups(self._snapshot)
        awaits_scaler = not self._scalers and "scaler 1" in self._pending_states
        if awaits_scaler and len(scalers := _enabled_scalers()) == 1:
            # If several ``GradScaler`` objects are enabled, ``use_scaler`` must identify the right one.
            self._add_scaler(scalers[0])

    def acts_on_optimizer(self, scheduler: Any) -> bool:
        return self._optimizer_index(scheduler) is not None

    def _optimizer_index(self, candidate: Any) -> int | None:
        target = getattr(candidate, "__dict__", {}).get("optimizer")
        target = getattr(target, "__dict__", {}).get("optim", target)  # unwrap ProcGuard's Optimizer
        return next((index for index, optimizer in enumerate(self._optimizers) if optimizer is target), None)

    def _named(self, schedulers: list[Any]) -> dict[str, Any]:
        """Key the schedulers by names that match across processes. Skip managed and nested schedulers."""
        inner = {
            id(part)
            for scheduler in (*schedulers, *self._managed)
            for part in internals.nested_schedulers(scheduler)
        }
        covered = inner | set(map(id, self._managed))
        named = {}
        counts = Counter[str]()
        for outermost in sorted(
            (scheduler for scheduler in schedulers if id(scheduler) not in covered), key=_sort_key
        ):
            kind = f"{type(outermost).__name__} scheduler of optimizer {self._optimizer_index(outermost)}"
            counts[kind] += 1
            named[kind if counts[kind] == 1 else f"{kind} ({counts[kind]})"] = outermost
        return named

    def _can_send(self, scheduler: Any) -> bool:
        try:
            encode(scheduler.state_dict())
        except UnsupportedState as error:
            problem = f"the state of the scheduler {type(scheduler).__name__} cannot be healed: {error}"
            # A script that registers state of its own may be saving this scheduler there.
            if not self._manager.script_parts():
                raise UsageError(
                    f"{problem}. Make its state_dict() return plain values, or convert it in the state_dict "
                    "and load_state_dict arguments of prepare()"
                ) from None
            _log.warning("Unless your state_dict covers it, %s", problem)
            return False
        return True


def _referrers(optimizers: Sequence[Any]) -> list[Any]:
    """Return the schedulers that refer to these optimizers, directly or through their ``__dict__``."""
    found = internals.referrers(*optimizers)
    if attributes := [referrer for referrer in found if type(referrer) is dict and "optimizer" in referrer]:
        found += internals.referrers(*attributes)
    return list({id(referrer): referrer for referrer in found if _is_scheduler(type(referrer))}.values())


def _is_scheduler(kind: type) -> bool:
    has_methods = all(any(name in vars(base) for base in kind.__mro__) for name in SCHEDULER_METHODS)
    return has_methods and not issubclass(kind, (torch.optim.Optimizer, torch.nn.Module))


def _enabled_scalers() -> list[Any]:
    kinds = [GradScaler]
    for kind in kinds:
        kinds += kind.__subclasses__()
    return [
        referrer
        for referrer in internals.referrers(*kinds)
        if type(referrer) in kinds and referrer.is_enabled()
    ]


def _sort_key(scheduler: Any) -> str:
    """Return a key that orders schedulers identically in all processes, by their settings."""
    values = vars(scheduler)
    code = [
        getattr(getattr(function, "__code__", None), "co_firstlineno", 0)
        for function in values.get("lr_lambdas", ())
    ]
    ignored = ("last_epoch", *PLATEAU_FIELDS)
    plain = {
        k: v for k, v in values.items() if isinstance(v, (int, float, str, Counter)) and k not in ignored
    }
    return repr([code, sorted((key, repr(value)) for key, value in plain.items() if key[0] != "_")])


def _last_epoch(scheduler: Any) -> Any:
    return getattr(scheduler, "last_epoch", None)
