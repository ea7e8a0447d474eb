"""The messages between replicas and the lighthouse (the quorum server), and their shared field types.

- A *member* is a replica that has joined a job. If it has several ranks, a *group server* on rank 0
  coordinates them.
- A *listener* is a helper process or thread that sends a rank's heartbeats and receives notifications.
- A *token* is the random ID of a registered process.
- The *epoch* increases with every start of the lighthouse. It is unrelated to training epochs.
- A *round* is the sequence number of a member's quorum request.
- A *standing quorum* is reused for many steps, without a request per step. Its members hold a *lease*, which
  expires if they lose contact with the lighthouse.
- An *observer* is a starting replica that fetches the training state before it joins a quorum.
- A *quarantined* replica is suspected of being faulty. It runs trial steps alone, which never commit.

Messages are named tuples, so two messages of different types can compare equal. Every field's annotation must
declare its bounds, which ``codec`` enforces. No message carries wall-clock time, because the clocks of two
hosts are never compared.
"""

from __future__ import annotations

from procguard.wire.messages.fields import *  # noqa: F403
from procguard.wire.messages.membership import *  # noqa: F403
from procguard.wire.messages.notices import *  # noqa: F403
from procguard.wire.messages.quorum import *  # noqa: F403
