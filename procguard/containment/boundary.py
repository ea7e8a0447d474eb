"""``Boundary``: the one place at which an unexpected error in an optional part of ProcGuard stops.

No collective may run behind a boundary, because a rank that skips it would leave the others waiting. Compute
this rank's value inside, and exchange it outside.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Callable
from functools import wraps
from types import FunctionType
from typing import TYPE_CHECKING, Any, TypeVar, cast

from . import causes, error_log

if TYPE_CHECKING:
    from threading import Event

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])

DISABLE_VARIABLE = "PROCGUARD_DISABLE"
RETRY_S = 1.0
RETRY_S_MAX = 60.0


class Kind(enum.Enum):
    OBSERVES = "observes"
    """After an error, the part is off until the next attempt."""
    SAVES = "saves"
    """After an error, the part stays on, and its caller tries again later."""


def disabled_names() -> list[str]:
    return os.environ.get(DISABLE_VARIABLE, "").replace(",", " ").split()


def uncontained(method: F) -> F:
    """Exempt a method from ``Boundary.methods``, because its callers handle its errors or have a boundary."""
    vars(method)["boundary"] = None
    return method


class Boundary:
    """Contains the errors of one part in this process. Any thread may use it.

    ``with boundary:`` runs a block even if the part is off, as a cleanup needs. ``call`` and the decorators
    skip their function while it is off.

    Args:
        loss: a clause that tells the user what an error costs.

    Attributes:
        has_failed: whether the part has had an error in this attempt.
        has_ever_failed: whether it has had one in any attempt.
    """

    def __init__(self, name: str, kind: Kind, loss: str) -> None:
        self.name = name
        self.kind = kind
        self._loss = loss
        self.has_failed = False
        self.has_ever_failed = False

    @property
    def is_on(self) -> bool:
        return self.kind is Kind.SAVES or not (self.has_failed or self.name in disabled_names())

    def __enter__(self) -> None:
        pass

    def __exit__(self, kind: object, error: BaseException | None, traceback: object) -> bool:
        if error is None or causes.must_propagate(error):
            return False
        self.record(error)
        return True

    def record(self, error: BaseException) -> None:
        """Count and report an error that the caller has already caught."""
        # The cleanup of a part that has failed often fails too, which is not news.
        is_consequence = self.has_failed and self.kind is Kind.OBSERVES
        self.has_failed = True
        self.has_ever_failed = True
        if not is_consequence:
            error_log.record(error, self.name, self._loss)

    def call(self, function: Callable[..., T], *args: Any, **kwargs: Any) -> T | None:
        """Return the function's result, or None if it fails or the part is off."""
        if self.is_on:
            with self:
                return function(*args, **kwargs)
        return None

    def call_wrapped(
        self,
        wrapper: Callable[..., T],
        function: Callable[..., T],
        args: tuple[Any, ...],
        kwargs: dict[str, Any],
    ) -> T:
        """Call ``wrapper(function, ...)`` in place of the script's call of ``function``.

        The errors of ``function`` pass through. After one of the wrapper, the call still takes effect once.
        """
        results: list[T] = []
        errors: list[Exception] = []

        @wraps(function)
        def recorded(*args: Any, **kwargs: Any) -> T:
            try:
                results.append(function(*args, **kwargs))
            except Exception as error:
                errors.append(error)
                raise
            return results[-1]

        if self.is_on:
            try:
                return wrapper(recorded, *args, **kwargs)
            except Exception as error:
                if error in errors or causes.must_propagate(error):
                    raise
                self.record(error)
        return results[-1] if results else function(*args, **kwargs)

    def keep_running(self, function: Callable[[], None], stop: Event) -> None:
        """Run a thread's function. After an error, run it again once the part is on, until ``stop``."""
        delay_s = RETRY_S
        while True:
            if self.is_on:
                with self:
                    function()
                    return
            if stop.wait(delay_s):
                return
            if self.kind is Kind.SAVES:
                delay_s = min(2 * delay_s, RETRY_S_MAX)

    def function(self, *, otherwise: Any = None, even_if_off: bool = False) -> Callable[[F], F]:
        """Return a decorator that puts a function behind this boundary.

        ``otherwise`` replaces the result of a call that fails or is skipped. It must claim nothing.
        """

        def decorate(function: F) -> F:
            @wraps(function)
            def contained(*args: Any, **kwargs: Any) -> Any:
                if even_if_off or self.is_on:
                    with self:
                        return function(*args, **kwargs)
                return otherwise

            vars(contained)["boundary"] = self
            return cast(F, contained)

        return decorate

    def methods(self, cls: type[T]) -> type[T]:
        """Put a class's constructor and public methods behind this boundary, unless they have their own.

        The constructor and ``close`` run even if the part is off.
        """
        for name, method in list(vars(cls).items()):
            is_entry = name == "__init__" or not name.startswith("_")
            if is_entry and isinstance(method, FunctionType) and not hasattr(method, "boundary"):
                assert method.__annotations__["return"].endswith("None"), f"{name} needs otherwise="
                setattr(cls, name, self.function(even_if_off=name in ("__init__", "close"))(method))
        return cls
