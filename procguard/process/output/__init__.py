"""Copies a worker's output from its log file to other destinations.

A worker always writes to a regular file, so it never blocks on a reader and survives the guard.
``follower`` polls that file for new output, and ``forwarder`` copies it to stdout or a pipe. ``open_log``
recovers output from a file that was deleted or renamed while the worker had it open.
"""
