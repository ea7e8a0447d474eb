"""A c10d ``Store`` through which torchrun's agents exchange worker counts after each rendezvous.

The data lives on the lighthouse (ProcGuard's coordination server), in a separate store per rendezvous round.
If a node fails during the exchange, the store returns placeholder values, because an exception would make the
other agents exit too. The surviving agents start their workers, see on their next poll that the round was
canceled, and rendezvous again.

The lighthouse also implements torchrun's exit barrier, which passes only when every node has succeeded.
"""

from __future__ import annotations

import json
import logging
from datetime import timedelta
from math import inf
from typing import Any

from torch.distributed import DistStoreError, Store

from procguard.client.rendezvous.lighthouse_rendezvous import LighthouseRendezvous, RoundCanceledError
from procguard.errors import LighthouseUnreachable
from procguard.wire.rendezvous_messages import StoreOperation

_log = logging.getLogger(__name__)

EXIT_BARRIER = "torchelastic/agent/terminal_state"
ROLE_INFO_PREFIX = "torchelastic/role_info/"
"""Key prefix for a node's role and worker count. The full key ends with the node's group rank."""
ASSIGNED_RANKS_PREFIX = "torchelastic/assigned_ranks/"
"""Key prefix for a node's assigned ranks. The full key ends with the node's group rank.

A value lists the node's first global rank, the global world size, the node's first rank in its role, and the
role's world size.
"""
TIMEOUT = timedelta(seconds=300)


class RoundStore(Store):
    """One round's store, with only the operations that torchrun's agent uses."""

    def __init__(self, rendezvous: LighthouseRendezvous, world_size: int) -> None:
        super().__init__()
        self._rendezvous = rendezvous
        self._nodes = world_size
        self._role: dict[str, Any] = {"role": "", "rank": 0, "local_world_size": 1}
        self._timeout = TIMEOUT

    @property
    def timeout(self) -> timedelta:
        return self._timeout

    def set_timeout(self, timeout: timedelta) -> None:
        self._timeout = timeout

    def set(self, key: str, value: str | bytes) -> None:
        self.multi_set([key], [value])

    def multi_set(self, keys: list[str], values: list[str | bytes]) -> None:
        contents = [value.encode() if isinstance(value, str) else bytes(value) for value in values]
        if keys[0].startswith(ROLE_INFO_PREFIX):
            self._role = json.loads(contents[0])
        try:
            self._request(StoreOperation.SET, keys, contents)
        except RoundCanceledError as error:
            _log.info("Skipped writing %s: %s", keys[0], error)

    def get(self, key: str) -> bytes:
        return self.multi_get([key])[0]

    def multi_get(self, keys: list[str]) -> list[bytes]:
        try:
            values, _ = self._request(StoreOperation.GET, keys)
            return list(values)
        except RoundCanceledError as error:
            _log.info("The round was canceled before its workers started: %s", error)
            return [self._placeholder(key, error) for key in keys]

    def add(self, key: str, amount: int) -> int:
        if key.startswith(EXIT_BARRIER):
            self._rendezvous.finished(is_final=True)
            # Always report a count of 0. If the count reached the number of nodes, torch's agent would
            # release the exit barrier without waiting for the lighthouse.
            return 0
        try:
            _, total = self._request(StoreOperation.ADD, [key], amount=amount)
            return total
        except RoundCanceledError as error:
            raise DistStoreError(str(error)) from None

    def wait(self, keys: list[str], timeout: timedelta | None = None) -> None:
        timeout_s = (timeout or self._timeout).total_seconds()
        if keys[0].startswith(EXIT_BARRIER):
            self._await_success()
            return
        try:
            self._request(StoreOperation.GET, keys, timeout_s=timeout_s)
        except RoundCanceledError as error:
            raise DistStoreError(str(error)) from None

    def _await_success(self) -> None:
        """Wait for all nodes to finish, and raise ``SystemExit`` unless the job succeeded.

        An ordinary ``Exception`` would not work, because torch's agent catches it and exits with code 0.
        There is no timeout, because the job's outcome is unknown until the slowest node finishes.
        """
        try:
            if not self._rendezvous.all_finished(inf):
                raise SystemExit(f"The job did not succeed on all nodes: {self._rendezvous.cancel_reason()}")
        except LighthouseUnreachable as error:
            raise SystemExit(str(error)) from None

    def _request(
        self,
        operation: StoreOperation,
        keys: list[str],
        values: list[bytes] | None = None,
        amount: int = 0,
        timeout_s: float | None = None,
    ) -> tuple[tuple[bytes, ...], int]:
        timeout_s = self._timeout.total_seconds() if timeout_s is None else timeout_s
        try:
            return self._rendezvous.request_store(
                operation, tuple(keys), tuple(values or ()), amount, timeout_s=timeout_s
            )
        except TimeoutError as error:
            raise DistStoreError(str(error)) from None

    def _placeholder(self, key: str, error: RoundCanceledError) -> bytes:
        """Return a placeholder value that keeps torch's agent running after the round was canceled.

        The value assumes that all nodes have this node's role and worker count.
        """
        _, _, rank = key.rpartition("/")
        workers = self._role["local_world_size"]
        if key.startswith(ROLE_INFO_PREFIX):
            return json.dumps({**self._role, "rank": int(rank)}).encode()
        if key.startswith(ASSIGNED_RANKS_PREFIX):
            return json.dumps([int(rank) * workers, self._nodes * workers] * 2).encode()
        raise DistStoreError(str(error))
