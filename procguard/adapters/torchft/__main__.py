"""Run an unmodified torchft script: ``torchrun ... -m procguard.adapters.torchft train.py [args]``.

To run a module, replace ``train.py`` with ``-m package.module``. Launch with torchrun, because torchft's
Manager needs its environment variables and ``TCPStore``.
"""

from __future__ import annotations

from procguard.system import ctrl_c

if __name__ == "__main__":
    ctrl_c.quiet_start()

import os
import runpy
import sys

from procguard.adapters.torchft.installation import install
from procguard.errors import ProcGuardError

USAGE = "usage: torchrun ... -m procguard.adapters.torchft (TRAIN.py | -m MODULE) [args]"


def main(argv: list[str]) -> None:
    """Replace torchft's coordination classes with ProcGuard's, and then run the script as Python would."""
    if argv[:1] in (["-h"], ["--help"]):
        print(USAGE)
        return
    as_module = argv[:1] == ["-m"]
    command = argv[1:] if as_module else argv
    if not command:
        sys.exit(USAGE)
    target, *arguments = command
    if not as_module and not os.path.exists(target):
        sys.exit(f"Error: {target} does not exist; {USAGE}")
    try:
        install()
    except ProcGuardError as error:
        sys.exit(f"Error: {error}")
    ctrl_c.restore_default()
    sys.argv = [target, *arguments]
    if as_module:
        runpy.run_module(target, run_name="__main__", alter_sys=True)
    else:
        sys.path[0] = os.path.dirname(os.path.abspath(target))
        runpy.run_path(target, run_name="__main__")


if __name__ == "__main__":
    main(sys.argv[1:])
