"""Keeps a job's TensorBoard and CSV logs in one version directory, whichever replica writes them."""

from __future__ import annotations

import time
from typing import Any

from lightning.pytorch.loggers import CSVLogger, TensorBoardLogger

from procguard.adapters.lightning.internals import has_version, set_version
from procguard.adapters.torch.replicas.trainers.event_files import remove_own_events


class LogDirectories:
    """Points a replica's loggers to the job's ``version_N`` directory when training state is restored.

    Lightning would otherwise give each replica its own version number. Loggers with an explicit ``version``
    are left alone. Create this object before Lightning opens the loggers.
    """

    def __init__(self, loggers: list[Any]) -> None:
        self._loggers = [logger for logger in loggers if isinstance(logger, (CSVLogger, TensorBoardLogger))]
        self._is_auto_versioned = [not has_version(logger) for logger in self._loggers]
        self._began_at = time.time()
        self.has_committed = False
        """Set by ``ProcGuardStrategy`` at this process's first commit. Earlier logs can be discarded."""

    def state_dict(self) -> list[int | str]:
        return [logger.version for logger in self._loggers]

    def load_state_dict(self, versions: list[int | str]) -> None:
        for logger, is_auto_versioned, version in zip(
            self._loggers, self._is_auto_versioned, versions, strict=False
        ):
            # Before the first commit, even the right directory may hold a stray event file of this process.
            if is_auto_versioned and (version != logger.version or not self.has_committed):
                directory = logger.log_dir
                set_version(logger, version)
                if not self.has_committed:
                    remove_own_events(directory, logger.log_dir, self._began_at)
