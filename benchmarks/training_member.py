"""One replica of ``benchmarks.proactive``: a Manager that averages a small NumPy array over TCP.

It prints the JSON events of ``benchmarks.member``. Its ``in_quorum`` follows each committed step.
"""

from __future__ import annotations

import time
from datetime import timedelta

import click
import numpy as np

from benchmarks.member import EventPrinter, FailureCallback
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

STEP_S = 0.01


@click.command()
@click.option("--timeout", "timeout_s", type=float, required=True, help="Collective timeout in seconds.")
@click.option("--proactive/--waiting", help="Whether proactive recovery is on.")
def main(timeout_s: float, proactive: bool) -> None:
    """Train until killed."""
    printer = EventPrinter()
    weights = np.zeros(1000)
    manager = Manager(
        RingProcessGroup(),
        load_state_dict=lambda state: np.copyto(weights, state),
        state_dict=lambda: weights,
        min_replica_size=1,
        timeout=timedelta(seconds=timeout_s),
        proactive_recovery=proactive,
    )
    manager.on_failure(FailureCallback(printer))
    printer.emit("ready")
    while True:
        manager.start_quorum()
        time.sleep(STEP_S)
        gradient = weights - 1
        manager.allreduce(gradient).wait()
        if manager.should_commit():
            weights -= 0.01 * gradient
            size = manager.num_participants()
            printer.emit("in_quorum", size=size, listeners=manager.listening_pids(), at=time.monotonic())


if __name__ == "__main__":
    main()
