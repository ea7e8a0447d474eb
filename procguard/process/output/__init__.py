"""Delivers worker output that is not where its reader expects it.

A worker always writes to a regular file, so it never blocks on a reader and survives the guard.
``forwarder`` copies that file to stdout or a pipe. ``open_log`` recovers output from a file that was deleted
or renamed while the worker had it open.
"""
