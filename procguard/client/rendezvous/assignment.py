"""Converts the lighthouse's announcement of a rendezvous round into the result of ``Rendezvous.join``.

All nodes of a round receive the same ``RoundAssignment``. It lists the nodes in rank order, each with its
*offer*: the request with which it joined. An offer names the node's ``last_round``, which is 0 for a new or
evicted node, and None from an earlier release. From this, every node derives which nodes are new, and which
has trained for the most consecutive rounds (its *seniority*). That node has seen the most of the launch, so
it stores the job's report.
"""

from __future__ import annotations

from procguard.client.rendezvous.node_options import NodeOptions
from procguard.client.rendezvous.rounds import Node, Round, describe_releases
from procguard.wire.rendezvous_messages import NodeHistory, RoundAssignment


def round_for_node(name: str, formed: RoundAssignment) -> Round:
    """Return the round from the point of view of the node ``name``, which must be in it."""
    nodes = tuple(
        Node(node.name, node.offer.address, node.offer.local_world_size, node.offer.node_rank)
        for node in formed.nodes
    )
    rank = next(index for index, node in enumerate(nodes) if node.name == name)
    master = formed.nodes[0].offer
    history = formed.history or NodeHistory()
    previous = formed.id.number - 1
    seniority = [
        node.offer.trained_rounds if node.offer.last_round == previous else 0 for node in formed.nodes
    ]
    new_nodes = [node.name for node in formed.nodes if node.offer.last_round not in (None, previous)]
    # An eviction resets ``last_round`` but not ``trained_rounds``, which tells such a node from a new one.
    reconnected = [
        node.name for node in formed.nodes if node.offer.last_round == 0 and node.offer.trained_rounds
    ]
    return Round(
        number=formed.id.number,
        restart_count=formed.restart_count,
        group_rank=rank,
        nodes=nodes,
        master_addr=master.address,
        master_port=master.port,
        purpose=formed.purpose,
        excluded=tuple(exclusion.node for exclusion in history.excluded),
        actions=history.actions,
        new_nodes=tuple(new_nodes),
        senior_rank=seniority.index(max(seniority)),
        reconnected=tuple(reconnected),
        has_former_spare=any(node.offer.was_spare for node in formed.nodes),
        decision=formed.decision,
    )


def release_mismatch(options: NodeOptions, formed: RoundAssignment) -> str:
    """Describe how the nodes' versions of ProcGuard differ, or return "" if they are equal."""
    releases = {node.name: node.offer.release for node in formed.nodes}
    # An earlier lighthouse drops all versions. That points to a node only if a launcher hosts it.
    if not releases[options.name] and options.launcher:
        releases = {options.name: options.release, "the node that hosts the lighthouse": ""}
    return describe_releases(releases)
