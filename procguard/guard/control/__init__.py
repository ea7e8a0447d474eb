"""The Unix socket through which the CLI controls a running guard (the process supervisor).

- ``api`` defines the commands, and ``commands`` implements them.
- ``snapshot`` defines the result of the ``status`` command.
- ``server`` and ``client`` exchange the JSON lines that ``protocol`` defines.
- ``socket_file`` locates a guard's socket, and ``registry`` lists the current user's guards.
"""

from __future__ import annotations
