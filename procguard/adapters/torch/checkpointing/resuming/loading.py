"""Reads one rank's state from a snapshot or checkpoint, and checks that it fits this job.

A reader's ``part`` is what one rank has saved. That is another rank's if this rank saved nothing, as in a job
that has grown. Its ``skeleton`` is the part's state dict with only the shape and dtype of each tensor.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from procguard.adapters.torch.checkpointing.reader import Reader
from procguard.adapters.torch.checkpointing.resume import Resumed, report_borrowed_optimizer_state
from procguard.adapters.torch.checkpointing.settings import SETTINGS_KEY, ScriptSettings
from procguard.adapters.torch.groups.rank_group import RankGroup
from procguard.adapters.torch.model.dtypes import CONVERTED_KEY
from procguard.adapters.torch.model.ties import RETIED_KEY
from procguard.adapters.torch.state.buffers import RESHAPED_KEY
from procguard.adapters.torch.state.model import PLACED_KEY, ModelState
from procguard.errors import UsageError
from procguard.snapshots.format import Damaged
from procguard.snapshots.storage.locations import Location

_log = logging.getLogger(__name__)


@dataclass(frozen=True)
class StateLoader:
    """Reads and applies the state of one rank.

    ``read`` may be called for several candidates. ``load`` follows for the first one that is intact.
    """

    directory: Location
    ranks: RankGroup
    model: ModelState
    settings: ScriptSettings
    replica: str
    is_only_replica: bool

    def read(self, read_extra: Callable[[Reader], dict[str, Any]], reader: Reader) -> dict[str, Any]:
        """Return the model, optimizer and RNG state, together with the result of ``read_extra``.

        The RNG state is None unless this same rank of this replica has saved it.

        Raises:
            UsageError: another model or setup saved the state.
        """
        # First repeat what training did to the model's structure: pruning, initializing lazy modules, and
        # resizing the buffers named under ``RESHAPED_KEY``. Otherwise, those would count as mismatches.
        saved = reader.skeleton
        self.model.rearrange(saved)
        changes = (saved.get(key, ()) for key in (RESHAPED_KEY, CONVERTED_KEY, RETIED_KEY))
        self.model.materialize(saved["model"], *changes)
        current = self.model.read()
        part = reader.part
        # ``is_symmetric`` means that all ranks train the same model, so that any can load another's part.
        if part.ranks != self.ranks.size and not part.is_symmetric:
            raise self.mismatch_error(
                f"it was saved by {part.ranks} ranks, and this job has {self.ranks.size}; pipeline stages, "
                "DeepSpeed, FSDP1 and state without a model cannot be divided among another number of ranks"
            )
        if difference := self.model.describe_mismatch(current, reader.skeleton):
            raise self.mismatch_error(difference)
        state = {
            key: reader.read((key,), current.get(key), self.model) if key in reader.skeleton else None
            for key in (*current, "rng")
        }
        if (part.replica, part.rank) != (self.replica, self.ranks.rank):
            # With another rank's state, two ranks would draw the same numbers. None has this rank reseeded.
            state["rng"] = None
        # Tells the optimizer's load that the reader has already put each tensor on the right device.
        state[PLACED_KEY] = part.devices is not None and part.devices.holds_model
        return state | read_extra(reader)

    def load(self, apply: Callable[[Resumed], None], resumed: Resumed) -> None:
        """Warn about state that this rank cannot restore exactly, and then call ``apply``."""
        reader = resumed.reader
        rank = self.ranks.rank
        is_same_rank = resumed.state["rng"] is not None
        self.settings.load(reader.skeleton.get(SETTINGS_KEY), is_same_rank=is_same_rank, logs=rank == 0)
        # A rank that the job has gained had no RNG state to lose.
        if not is_same_rank and self.is_only_replica and rank < reader.part.ranks:
            _log.warning(
                "The random number generators of rank %d were not saved, so they are reseeded. With dropout, "
                "the result can differ from that of an uninterrupted job",
                rank,
            )
        # Without a slot, the state came from disk. Only then can a rank *borrow* another's optimizer state.
        if resumed.slot is None:
            with suppress(Damaged, OSError):  # the report also reads parts that no rank needs to resume
                report_borrowed_optimizer_state(reader, self.ranks, self.model.shares_optimizer_state)
        try:
            apply(resumed)
        except UsageError as error:
            raise self.mismatch_error(str(error)) from None

    def mismatch_error(self, why: str) -> UsageError:
        return UsageError(
            f"checkpoint_dir {str(self.directory)!r} holds the checkpoints of a different model or "
            f"setup: {why}. Choose another directory, or restore the previous setup"
        )


def report_diverged_ranks(reader: Reader, ranks: RankGroup) -> None:
    """Warn if tensors that were stored once without a comparison had differed between ranks. Collective.

    A final checkpoint may be written when the ranks can no longer compare their replicated tensors. Each rank
    then records ``unverified``: the lowest rank of its DDP group, and a digest of those tensors.
    """
    recorded = [reader.part.unverified]
    with suppress(Damaged, OSError):
        if reader.part.unverified is not None:  # include the ranks that the job no longer has
            # Each remaining rank reads the removed ranks that equal its own modulo the new size.
            removed = (rank for rank in reader.parts.ranks if rank % ranks.size == ranks.rank != rank)
            recorded += [reader.parts.read(rank).unverified for rank in removed]
    found = {tuple(record) for of_rank in ranks.gather(recorded) for record in of_rank if record}
    # More distinct records than groups means that some group has two digests.
    if ranks.rank == 0 and len(found) > len({lowest_rank for lowest_rank, _ in found}):
        _log.warning(
            "The ranks' weights or other tensors differed at step %d, but were saved only once, so some "
            "ranks continue with the values of others. To save each rank's own, call close() on all ranks at "
            "the same time, or use the Checkpointer in a with statement",
            reader.part.step,
        )
