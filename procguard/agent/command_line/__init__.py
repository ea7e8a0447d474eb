"""The ``procguard-run`` command: builds an agent from the arguments, and an exit code from its result.

Start with ``cli``. ``option_table`` defines the options, ``options`` and ``values`` parse them, and
``job_plan`` turns them into the agent's plan. The other modules cover Slurm, Accelerate's configuration file,
and the monitoring options.
"""

from __future__ import annotations
