"""Parses torchrun's rendezvous options. ``--rdzv-conf`` accepts torch's keys and some of ProcGuard's."""

from __future__ import annotations

import logging
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from procguard.errors import UsageError
from procguard.wire.rendezvous_messages import RunLimits

_log = logging.getLogger(__name__)

SECONDS_MAX = 1e9
ENDPOINT = "--rdzv-endpoint"
LIGHTHOUSE = "PROCGUARD_LIGHTHOUSE"


class Parameters(NamedTuple):
    lighthouse: str
    lighthouse_source: str
    """The name of the option or environment variable that supplied ``lighthouse``."""
    limits: RunLimits
    node_rank: int | None
    join_timeout_s: float
    connect_timeout_s: float
    keep_alive_s: float


def _seconds(text: object) -> float:
    seconds = float(str(text))
    if not 0 <= seconds <= SECONDS_MAX:
        raise ValueError
    return seconds


def _count(text: object) -> int:
    number = int(str(text))
    if number < 0:
        raise ValueError
    return number


KEYS: dict[str, tuple[Callable[[object], float], str, float | None]] = {
    "join_timeout": (_seconds, "seconds", 600.0),
    "last_call_timeout": (_seconds, "seconds", 30.0),
    "connect_timeout": (_seconds, "seconds", 60.0),
    "keep_alive_interval": (_seconds, "seconds", 5.0),
    "keep_alive_max_attempt": (_count, "a non-negative integer", 3),
    "node_rank": (_count, "a non-negative integer", None),
}
"""For each ``--rdzv-conf`` key: its parser, a description of the valid values, and its default."""
IGNORED_C10D_KEYS = {
    *("close_timeout", "heartbeat_timeout", "is_host"),
    *("read_timeout", "store_type", "timeout", "use_libuv"),
}
"""Keys of torch's own backends. They are ignored, so that switching backends needs no other change."""


def parse_parameters(
    endpoint: str, min_nodes: int, max_nodes: int, conf: Mapping[str, Any], default_endpoint: str
) -> Parameters:
    """Parse the parameters that torchrun passes to a backend. Raises ``UsageError`` if they are invalid.

    ``default_endpoint`` is the value of ``PROCGUARD_LIGHTHOUSE``, which is used if ``endpoint`` is empty.
    """
    values = {name: default for name, (_, _, default) in KEYS.items()}
    for name, value in conf.items():
        if name in IGNORED_C10D_KEYS:
            _log.info("--rdzv-conf: %s is ignored by the procguard backend", name)
            continue
        if name not in KEYS:
            raise UsageError(f"--rdzv-conf: unknown key {name!r}. Valid keys: {', '.join(KEYS)}")
        parse, what, _ = KEYS[name]
        try:
            values[name] = parse(value)
        except ValueError:
            raise UsageError(f"--rdzv-conf: invalid {name} {value!r}. Expected {what}.") from None
    lighthouse = endpoint.strip()
    lighthouse_source = ENDPOINT
    if not lighthouse:
        lighthouse = default_endpoint.strip()
        lighthouse_source = LIGHTHOUSE
    if not lighthouse:
        raise UsageError(
            "no lighthouse address: start one with `procguard-lighthouse --port 29510` and set "
            f"{ENDPOINT} HOST:29510"
        )
    node_rank = values["node_rank"]
    keep_alive_s = (values["keep_alive_interval"] or 0.0) * (values["keep_alive_max_attempt"] or 0)
    return Parameters(
        lighthouse=lighthouse,
        lighthouse_source=lighthouse_source,
        # The lighthouse gets no restart limit, because torchrun's agent enforces ``--max-restarts`` itself.
        limits=RunLimits(min_nodes, max_nodes, values["last_call_timeout"] or 0.0, None),
        node_rank=None if node_rank is None else int(node_rank),
        join_timeout_s=values["join_timeout"] or 0.0,
        connect_timeout_s=values["connect_timeout"] or 0.0,
        keep_alive_s=min(keep_alive_s, SECONDS_MAX),
    )
