"""Where a launcher publishes its job's account. No I/O.

The *account* is the summary of the job that the dashboard, the metrics and the alerts show.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import NamedTuple

from procguard.env import Address
from procguard.transport.base import MemberTransport


class Contact(NamedTuple):
    """The job's lighthouse. It is *separate* if no launcher has started it."""

    address: Address
    connect: Callable[[], MemberTransport]
    job_id: str
    is_separate: bool


@dataclass(frozen=True)
class Monitoring:
    """The launcher's settings for its dashboard and its webhook.

    A setting is *inherited* if it comes from a lighthouse's environment variable. The lighthouse may then
    serve that port or post to that webhook itself, which the launcher must not duplicate.

    Attributes:
        name: the job's name, unless its lighthouse has a meaningful one.
        is_alone: whether this is the job's only launcher.
        expects_steps: False for a script that may never report a step.
        is_one_replica: whether the workers are a replica of a larger job, which the lighthouse reports.
    """

    name: str
    has_replicas: bool = False
    is_alone: bool = True
    expects_steps: bool = True
    is_one_replica: bool = False
    http_host: str = "127.0.0.1"
    http_port: int = 0
    is_port_inherited: bool = False
    webhook_url: str = field(default="", repr=False)
    is_webhook_inherited: bool = False
