"""Keeps thousands of modules or log entries from making each snapshot slow.

Every shortcut still examines every value in every snapshot, so it cannot miss a change. It is faster because
its loops run inside built-in functions. Whatever a shortcut does not cover takes the general path.
"""
