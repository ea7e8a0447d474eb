"""``procguard demo``: kills and suspends real replicas to show that training continues.

``scenario`` scripts the faults, ``timeline`` tracks their effects, and ``report`` evaluates the result, all
without I/O. ``run`` executes the scenario, ``processes`` manages the child processes, and ``view`` displays
the progress. ``faults`` draws the random schedule, ``journal`` parses the replicas' event logs, and
``agreement`` compares those with the lighthouse's account. ``command`` is the entry point. ``train_digits``
is a link to the file in ``examples/``, so that it ships with the package.
"""
