"""Finds the tensors that are equal on the ranks of a DDP group, so that they can be stored once.

DDP does not guarantee that: a script may skip the all-reduce, as in local SGD, and an optimizer may divide
its work among the ranks. The ranks therefore compare digests of the whole tensors, one for each *group*.

The parameters form one group, and the optimizer state another. Other large tensors are spread over
``BUCKETS`` groups by their paths. A frozen parameter is hashed once per *content ID*, which it keeps while it
is unchanged.

For a snapshot, ``live_state`` gathers all ranks' ``digests_by_group``, and passes them to ``compare``.
``holders_of`` then names the ranks that share a tensor. A ``Capture`` lists the tensors to save.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Callable, Iterable
from hashlib import blake2b
from typing import Any

from procguard.adapters.torch.checkpointing.capture import Capture
from procguard.adapters.torch.checkpointing.frozen import WATCHED_BYTES_MIN
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.state.digests import DIGEST_BYTES, digests, joint_digest
from procguard.adapters.torch.state.model import ModelState
from procguard.arrays.dtensors import is_dtensor
from procguard.snapshots.format import KeyPath

COMPARED_BYTES_MIN = 32 << 10
"""Each rank keeps its own copy of a smaller tensor, unless that is a parameter or optimizer state."""
BUCKETS = 32
"""The number of groups for the other tensors. It bounds the size of the ranks' messages."""

Gather = Callable[[Any], "list[Any] | None"]
"""Returns every rank's value, or None on all ranks if they cannot communicate."""


def gather_unless_equal(ranks: RankGroup, value: Any) -> list[Any]:
    """Like ``ranks.gather``, but in the usual case of equal values, the cost does not grow with the ranks."""
    digest = blake2b(json.dumps(value).encode(), digest_size=DIGEST_BYTES).digest()
    words = list(memoryview(digest).cast("I"))
    bounds = [*words, *(-word for word in words)]  # the maxima of these are the largest and smallest words
    return [value] * ranks.size if ranks.begin_max(bounds)() == bounds else ranks.gather(value)


class Digests:
    """The digests of the tensors of one ``Capture``. Each is computed once, when it is first needed."""

    def __init__(self, capture: Capture) -> None:
        self._capture = capture
        self._known: dict[str, bytes] = {}

    def of(self, keys: Iterable[str]) -> dict[str, bytes]:
        originals = {key: self._capture.aliases.get(key, key) for key in keys}
        missing = [key for key in dict.fromkeys(originals.values()) if key not in self._known]
        self._known.update(zip(missing, digests([self._capture.data[key] for key in missing]), strict=True))
        return {key: self._known[original] for key, original in originals.items()}


class Replication:
    """Remembers which tensors were equal on ``model.replicated_ranks`` when they were last compared."""

    def __init__(self, model: ModelState) -> None:
        self._model = model
        self._shared: frozenset[KeyPath] = frozenset()
        self._different: set[str] = set()
        """The groups that have ever differed. They are not hashed again."""
        self._grouped_paths: dict[str, KeyPath] | None = None
        self._groups: dict[str, list[str]] = {}
        self._of_frozen: dict[str, bytes] = {}
        """The digests of frozen parameters, by their content IDs."""

    def holders_of(self, path: KeyPath) -> tuple[int, ...] | None:
        return self._model.replicated_ranks if path in self._shared else None

    def digests_by_group(self, capture: Capture, content_ids: dict[str, str]) -> dict[str, str]:
        self._of_frozen = {
            content_id: self._of_frozen[content_id]
            for content_id in content_ids.values()
            if content_id in self._of_frozen
        }
        return {
            name: self._digest_of(keys, capture, content_ids)
            for name, keys in self._groups_of(capture).items()
        }

    def compare(
        self, capture: Capture, content_ids: dict[str, str], found: list[dict[str, str]] | None
    ) -> tuple[bool, tuple[int, str] | None]:
        """Compare every rank's ``digests_by_group``. ``found`` is None if the ranks cannot communicate.

        Returns whether ``holders_of`` has changed, and the value for ``Part.unverified``.
        """
        ranks = self._model.replicated_ranks
        groups = self._groups_of(capture)
        if found is None:
            # Keep the last result, and record a digest with which the next resume can detect that it was
            # wrong.
            shared = [key for key, path in capture.paths.items() if path in self._shared]
            return False, (ranks[0], self._digest_of(shared, capture, content_ids)) if shared else None
        for theirs in (found[rank] for rank in ranks if found[rank] != found[ranks[0]]):
            self._different.update(name for name, _ in found[ranks[0]].items() ^ theirs.items())
        equal = (groups[name] for name in groups.keys() - self._different)
        before = self._shared
        self._shared = frozenset(capture.paths[key] for keys in equal for key in keys)
        return before != self._shared, None

    def _groups_of(self, capture: Capture) -> dict[str, list[str]]:
        """Return the keys of the tensors in each group that may still be equal."""
        # ``paths`` stays the same object while the state keeps its form.
        if capture.paths is not self._grouped_paths and len(self._model.replicated_ranks) > 1:
            self._grouped_paths = capture.paths
            self._groups = {}
            for key in capture.paths:
                if (name := _group_of(key, capture)) is not None:
                    self._groups.setdefault(name, []).append(key)
        return {name: keys for name, keys in self._groups.items() if name not in self._different}

    def _digest_of(self, keys: list[str], capture: Capture, content_ids: dict[str, str]) -> str:
        """Return one digest of the tensors at ``keys``.

        It also covers the keys and which tensors are tied, because the ranks derive their layout from those.

        The result must not depend on ``content_ids``, since the ranks may be able to track different tensors.
        """
        frozen = {shard.key for shard in capture.shards if shard.is_frozen}
        keys = sorted(keys)
        ties = {key: capture.aliases[key] for key in keys if key in capture.aliases}
        total = blake2b(json.dumps([keys, ties]).encode(), digest_size=DIGEST_BYTES)
        others = []
        for key in dict.fromkeys(ties.get(key, key) for key in keys):
            data = capture.data[key]
            if key not in frozen or data.nbytes < WATCHED_BYTES_MIN:
                others.append(data)
            elif (content_id := content_ids.get(key)) is None:
                total.update(joint_digest([data]))
            else:
                if content_id not in self._of_frozen:
                    self._of_frozen[content_id] = joint_digest([data])
                total.update(self._of_frozen[content_id])
        total.update(joint_digest(others))
        return total.hexdigest()


def _group_of(key: str, capture: Capture) -> str | None:
    """Return the name of a tensor's group, or None if it is not compared."""
    path = capture.paths[key]
    if is_dtensor(capture.tensors[key]):  # its placements name its holders
        return None
    if key in capture.trained:  # a parameter or optimizer state, so the group is "model" or "optimizer"
        return str(path[0])
    if key in capture.aliases or capture.data[key].nbytes < COMPARED_BYTES_MIN:
        return None
    return str(zlib.crc32(ascii(path[:-1]).encode()) % BUCKETS)
