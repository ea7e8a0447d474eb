"""The subcommands of ``procguard``, except ``demo``.

``procguard.main`` lists them and imports each on first use. Most query a running guard
(``guard/control/client``) or lighthouse (``admin``) and print the response. Start with ``status_and_kill``,
which has the two subcommands that apply to both, or with ``guard_verbs``.
"""

from __future__ import annotations
