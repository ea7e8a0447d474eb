"""Decides whether and when a launcher opens its dashboard's port.

- A job's only launcher opens ``--http-port`` immediately, so that a port in use fails the launch.
- With several launchers, another one on this host may have the port until it exits, so each keeps trying.
- A port that is *inherited* from ``PROCGUARD_LIGHTHOUSE_HTTP_PORT`` may be meant for a lighthouse that the
  user has started separately. The launcher waits until that lighthouse has stated which port it serves.
"""

from __future__ import annotations

import logging
from typing import TYPE_CHECKING

from procguard.errors import ConfigError
from procguard.report.live.lighthouse_link import LighthouseLink
from procguard.report.live.settings import Monitoring

if TYPE_CHECKING:
    from procguard.report.live.dashboard import Dashboard

_log = logging.getLogger(__name__)

PORT_WAIT_S = 2.0


class DashboardStarter:
    """Holds the launcher's ``dashboard``, which is None if this node will never serve one."""

    def __init__(self, settings: Monitoring) -> None:
        self.dashboard: Dashboard | None = None
        self._settings = settings
        self._has_warned = False
        if settings.http_port:
            from procguard.report.live import dashboard  # loads the lighthouse's configuration libraries

            self.dashboard = dashboard.Dashboard(settings)
            if settings.is_alone and not settings.is_port_inherited:
                self.dashboard.start(PORT_WAIT_S)

    def try_start(self, lighthouse: LighthouseLink, *, has_joined_job: bool) -> None:
        """Start the dashboard if it is not running, and its port is available. Call this periodically."""
        dashboard = self.dashboard
        settings = self._settings
        if dashboard is None or dashboard.is_serving or (settings.is_port_inherited and not has_joined_job):
            return
        if settings.is_port_inherited and lighthouse.is_separate:
            # The *receipt* is the lighthouse's answer, which has its HTTP port. One of an earlier release
            # (``is_old``) sends none, and is assumed to serve the port.
            receipt = lighthouse.receipt
            if lighthouse.is_old or (receipt and receipt.http_port == settings.http_port):
                self.dashboard = None  # the port is the lighthouse's, also while that restarts
                return
            if receipt is None:  # it has not answered yet
                return
        try:
            dashboard.start()
        except ConfigError as error:
            if not self._has_warned:
                self._has_warned = True
                _log.warning("This node serves no dashboard: %s", error)
            if settings.is_alone:
                self.dashboard = None
