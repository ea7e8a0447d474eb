"""The ``procguard-run`` command: builds an agent from the arguments, and an exit code from its result.

Start with ``cli``. ``option_table`` defines the options, and ``options`` parses them.
"""

from __future__ import annotations
