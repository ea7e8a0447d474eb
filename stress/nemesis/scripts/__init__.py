"""The training scripts that ``--script`` selects by module name.

A script takes the run's directory as its argument, trains ``stress.nemesis.problem`` until
``Worker.last_step()``, honors the plan's features, logs the events of ``stress.nemesis.record``, and calls
``Worker.inject_ordered_fault()`` at each injection point.
"""
