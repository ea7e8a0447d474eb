"""``trainer.manager`` under ``--auto-prepare`` without replicas, where no ``Manager`` runs the steps.

A script or callback that was written for replicas can then run unchanged in *one world*: a job with a single
process group, which restarts as a whole.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from statistics import fmean
from typing import Any, NoReturn

import torch.distributed as dist

from procguard.adapters.torch.checkpointing.status import CheckpointStatus
from procguard.adapters.torch.groups.rank_values import all_gather_values
from procguard.adapters.torch.one_world.session import Session
from procguard.adapters.torch.state.declared import Registered
from procguard.client.progress import pause_progress, report_progress
from procguard.client.step.stop import scope_of
from procguard.errors import UsageError

FULL_MANAGER = "call auto_prepare(min_replica_size=1), or start the job with --replicas"


class NeedsFullManager(UsageError, AttributeError):
    """Also an ``AttributeError``, so that ``hasattr`` and debuggers work."""


class OneWorldManager:
    """The members of ``Manager`` that mean something in one world. They answer as a lone replica would.

    Args:
        read_step: returns the framework's count of completed steps.
    """

    expected_replicas = 1

    def __init__(self, read_step: Callable[[], int], *, has_checkpoints: bool) -> None:
        self._read_step = read_step
        self.has_checkpoints = has_checkpoints
        self.registered = Registered()
        self._session: Session | None = None
        self._wants_stop = False

    def attach(self, session: Session) -> None:
        """The script's first hooks run before the session that saves its training exists."""
        self._session = session
        if self._wants_stop:
            session.request_stop()

    def __getattr__(self, name: str) -> NoReturn:
        raise NeedsFullManager(
            f"manager.{name} is not available, because this job has no replicas and the framework runs its "
            f"own steps. For a full Manager, {FULL_MANAGER}"
        )

    def __reduce__(self) -> tuple[Any, ...]:
        """A copy or a pickle of the trainer does not belong to this training, and gets None."""
        return type(None), ()

    def current_step(self) -> int:
        return self._read_step()

    def batches_committed(self) -> int:
        return self._read_step()

    def state_dict(self) -> dict[str, int]:
        return {"step": self.current_step(), "batches_committed": self.batches_committed()}

    def report_progress(self) -> None:
        report_progress()

    def pause_progress(self, why: str) -> AbstractContextManager[None]:
        return pause_progress(why)

    @property
    def is_main_process(self) -> bool:
        return not dist.is_initialized() or dist.get_rank() == 0

    def average(self, value: float) -> float:
        return fmean(all_gather_values(float(value))) if dist.is_initialized() else float(value)

    # --- checkpoints --------------------------------------------------------------------------------

    def checkpoint_status(self) -> CheckpointStatus | None:
        return None if self._session is None else self._session.status()

    def await_snapshot(self) -> None:
        """A snapshot is complete before the script's code runs again."""

    def register_state_dict_fn(
        self, key: str, load_state_dict: Callable[[Any], None], state_dict: Callable[[], Any]
    ) -> None:
        self.registered.add(key, load_state_dict, state_dict)

    def request_stop(self, scope: Any = "group", reason: str = "") -> None:
        scope_of(scope)  # both scopes mean the whole job, but a typo is still an error
        if not self.has_checkpoints:
            raise UsageError(f"manager.request_stop() needs --checkpoint-dir; add it, or {FULL_MANAGER}")
        self._wants_stop = True
        if self._session is not None:
            self._session.request_stop()

    def should_stop(self) -> bool:
        """The ranks save and exit as soon as they have agreed to stop, so no script code sees True."""
        return False

    # --- the job's only replica ---------------------------------------------------------------------

    def replica_id(self) -> str:
        return "0"

    def num_participants(self) -> int:
        return 1

    def participating_rank(self) -> int:
        return 0

    def is_participating(self) -> bool:
        return True

    def has_healed(self) -> bool:
        return False

    def errored(self) -> None:
        """An error ends the process, instead of discarding a step."""

    def failures(self) -> list[Any]:
        return []

    def divergences(self) -> list[Any]:
        return []

    def on_failure(self, callback: Callable[[Any], None]) -> None:
        """There is no peer whose failure could call it."""

    def on_divergence(self, callback: Callable[[Any], None]) -> None:
        """There is no peer to diverge from."""


@contextmanager
def offering(manager: OneWorldManager, owner: Any) -> Iterator[None]:
    """Set ``owner.manager`` during the block, unless the script has an attribute of that name."""
    if "manager" not in vars(owner) and not hasattr(type(owner), "manager"):
        vars(owner)["manager"] = manager
    try:
        yield
    finally:
        if vars(owner).get("manager") is manager:
            del vars(owner)["manager"]
