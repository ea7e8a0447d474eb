"""The console scripts. Each one handles Ctrl-C before it imports its command."""

from __future__ import annotations

from procguard.system.ctrl_c import quiet_start


def procguard() -> None:
    """``procguard``."""
    quiet_start()
    from procguard.main import main

    main()


def lighthouse() -> None:
    """``procguard-lighthouse``."""
    quiet_start()
    from procguard.lighthouse.cli import main

    main()


def worker() -> None:
    """``procguard-worker``."""
    quiet_start()
    from procguard.launcher.cli import main

    main()


def run() -> None:
    """``procguard-run``."""
    quiet_start()
    from procguard.agent.command_line.cli import main

    main()
