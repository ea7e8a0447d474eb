"""The subcommands of ``procguard``, except ``demo``.

``procguard.main`` lists them and imports each on first use. Most query a running guard
(``guard/control/client``) or lighthouse (``admin``) and print the response. Start with ``status_and_kill``,
whose two subcommands work with both a guard and a lighthouse, or with ``guard_verbs``.
"""

from __future__ import annotations
