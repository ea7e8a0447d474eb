"""The console of ``procguard-run``: each event once, with its step, host and cost.

Agents state ``facts``. A pure narrator turns them into lines: ``workers`` for a job that restarts all its
workers, and ``replicas`` for ``--replicas``. ``account`` logs the lines, or relays the facts to a supervisor.
"""
