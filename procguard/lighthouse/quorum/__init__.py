"""Forms *quorums*, the sets of replicas that train together.

- ``rules`` is the place to start. It decides whether a quorum can form, and with which replicas.
- ``requests`` tracks and answers the replicas' quorum requests.
- ``standing`` decides how long replicas may reuse a quorum without sending a new request.
- ``observers`` lets a starting replica fetch the training state without joining a quorum.
"""

from __future__ import annotations
