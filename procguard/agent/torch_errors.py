"""An exception that programs written for either ProcGuard or torchrun can catch.

``launch`` imports this module only if the caller has imported torch's class, because the launcher does not
require torch.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from torch.distributed.elastic.multiprocessing.errors import ChildFailedError as TorchError

from procguard import errors


class ChildFailedError(errors.ChildFailedError, TorchError):
    """Both ProcGuard's and torch's ``ChildFailedError``."""

    def __init__(self, message: str, failures: Mapping[int, Any]) -> None:
        Exception.__init__(self, message)
        self.failures = dict(failures)

    def get_first_failure(self) -> tuple[int, Any]:
        """Return the first failure.

        If it has no error file, the file name is ``<N/A>``, which torch's ``@record`` expects.
        """
        rank, failure = super().get_first_failure()
        return rank, replace(failure, error_file=failure.error_file or "<N/A>")
