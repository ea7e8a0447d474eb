"""Builds a replica from a script's objects and options. Read ``preparation`` first."""
