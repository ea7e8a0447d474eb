"""The entry points of the console scripts.

Each installs a SIGINT handler before its imports, so that Ctrl-C during startup exits without a traceback.
"""

from __future__ import annotations

from procguard.system.ctrl_c import quiet_start


def procguard() -> None:
    quiet_start()
    from procguard.main import main

    main()


def lighthouse() -> None:
    quiet_start()
    from procguard.lighthouse.cli import main

    main()


def worker() -> None:
    quiet_start()
    from procguard.guard.remote_agent.cli import main

    main()


def run() -> None:
    quiet_start()
    from procguard.agent.command_line.cli import main

    main()
