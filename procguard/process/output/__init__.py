"""Copies a worker's output from its log file to other destinations.

Workers whose output is logged write to a regular file, not a pipe, so neither a slow reader nor a crash of
the supervisor affects them. ``follower`` tails that file, and ``forwarder`` copies it to stdout or a pipe.
``open_log`` recovers output from a file that was deleted or renamed while the worker had it open.
"""
