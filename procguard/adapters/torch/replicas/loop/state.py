"""Connects the loader, models and optimizers of one Manager, and starts a step for whichever needs one.

They share a ``Loop``, which ``loop_of(manager)`` returns.

Starting a step may *heal* the replica, that is, overwrite its weights with a peer's. That should precede the
forward pass, and must not happen while autograd holds the weights for a backward pass. So the place where a
step starts depends on the order of the script's loop::

    ProcGuard's loader, or manager.steps()   at the top of the iteration: begin_step_for_batch
    zero_grad, forward, backward, step       in zero_grad: begin_step
    forward, backward, step, zero_grad       in zero_grad too, for the next iteration
    forward, zero_grad, backward, step       once at the end of backward: begin_step_after_backward,
                                             and from then on in forward: begin_step_before_forward
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any, NamedTuple

from procguard.adapters.torch.model import held_tensors
from procguard.adapters.torch.replicas.loop.guesses import Guesses
from procguard.adapters.torch.replicas.loop.models import Models
from procguard.adapters.torch.replicas.loop.position import Position
from procguard.adapters.torch.replicas.loop.turns import OptimizerTurns
from procguard.errors import ProcGuardError


class Contribution(NamedTuple):
    """How much this replica contributes to a step. Replicas may process different numbers of samples."""

    step: int
    """Identifies the step, as ``manager.steps_begun()``."""
    weight: float
    """Factor for this replica's gradients. The weights of all replicas sum to 1."""
    loss_fraction: float
    """This replica's fraction of all loss terms in the step, such as its fraction of the tokens."""
    is_required: bool
    """Whether the step must be discarded if this replica's gradients are unusable."""


class Loop:
    """The parts of one Manager's training loop.

    Attributes:
        position: where the script is in its epochs and steps, and which call has started the step.
        guesses: infers how a script counts its epochs, and warns if a restart could go wrong.
        models: the DDP wrappers. It also detects a forward pass since the last step.
        turns: the optimizer wrappers.
        driver: the ``LoopDriver`` of a ``TrainingManager``, or None.
        prepared_step: a weak reference to the ``PreparedStep``, if there are several optimizers.
        data_ranks, contribution: how the loader divides the data among ranks and among replicas.
        device: the device for tensors that are passed to collectives.
        has_scaler: whether a ``GradScaler`` is in use, so that non-finite gradients are expected.
        script_may_repair: whether non-finite gradients fail a step only if they are there at its commit.
        rejected_step: the last step that ``GradientChecker`` has failed because of huge finite gradients.
        recorder: the ``Recorder`` of each step's inputs, if gradient norms are checked.
        batches_can_move: whether another replica would compute the same gradients from a step's batches.
        order_states: see ``TrainState``. Only a ``TrainingManager`` saves them.
        sum_at_commit: returns an array that the commit barrier sums over replicas, or None if it cannot.
    """

    def __init__(self) -> None:
        self.position = Position()
        self.guesses = Guesses()
        self.models = Models()
        self.turns = OptimizerTurns()
        self.driver: Any = None
        self.prepared_step: Callable[[], Any] = lambda: None
        self.data_ranks = 1
        self.device: Any = "cpu"
        self.contribution: Contribution | None = None
        self.has_scaler = False
        self.script_may_repair = False
        self.rejected_step = -1
        self.recorder: Any = None
        self.batches_can_move = True
        self.sum_at_commit: Callable[[list[float]], Any] = lambda values: None
        self.order_states: dict[str, tuple[int, str]] = {}
        self._registered = Counter[str]()

    def is_between_optimizer_steps(self) -> bool:
        """Return whether there are multiple optimizers and one has already stepped in this iteration."""
        return (step := self.prepared_step()) is not None and step.has_updates

    def end_updates(self) -> None:
        """At the end of a loop iteration, commit the step even if some of the optimizers did not step."""
        if (step := self.prepared_step()) is not None:
            step.end()

    def register(self, manager: Any, kind: str, part: Any) -> None:
        """Add ``part`` to the training state, under a key such as "stream 1"."""
        self._registered[kind] += 1
        key = f"{kind} {self._registered[kind]}"
        manager.register_state_dict_fn(
            key, *held_tensors.functions_for(part.load_state_dict, part.state_dict)
        )


def loop_of(manager: Any) -> Loop:
    """Return a Manager's ``Loop``. The first call creates it, as an attribute of the Manager."""
    loop: Loop = vars(manager).get("_torch_loop") or vars(manager).setdefault("_torch_loop", Loop())
    return loop


def contribution_of(manager: Any) -> Contribution:
    """Return this replica's contribution to the current step. Blocks until the quorum has formed."""
    contribution = loop_of(manager).contribution
    step = manager.steps_begun()
    if contribution is not None and contribution.step == step:
        return contribution
    # Neither ``BatchSchedule`` nor ``MicroBatches`` has set one for this step, so all replicas count equally.
    equal = 1 / max(1, manager.num_participants())
    return Contribution(step, equal, equal, is_required=False)


def begin_step_for_batch(manager: Any) -> None:
    """Start a step and finish any heal, at the top of an iteration. Its ``zero_grad`` then starts none.

    A loader calls this before a fetch, because the quorum determines which batch this replica gets.
    """
    manager.start_quorum()
    loop_of(manager).position.on_step_for_batch(manager.steps_begun())
    if getattr(manager, "use_async_quorum", False):
        manager.finish_healing()  # blocking is fine: fetching the batch waits for the quorum anyway


def begin_step(manager: Any) -> None:
    """Start a step in ``zero_grad`` or ``forward``, unless one has just started or a heal would be unsafe."""
    loop = loop_of(manager)
    is_in_step = manager.is_in_step()
    started_ahead = loop.position.on_zero_grad()  # by ``begin_step_for_batch``, as a ``steps_begun()``
    if started_ahead and is_in_step and started_ahead == manager.steps_begun():
        return
    models = loop.models
    can_leave_to_backward = backward_must_start_step(manager)
    may_heal = getattr(manager, "has_peers", True)
    if not (can_leave_to_backward and may_heal and models.may_have_run_forward()):
        manager.start_quorum()
        return
    # Autograd has recorded something since the last step: a forward pass, or just ``total += loss``. Leaving
    # the start to the backward pass would cost the overlap with communication. So start now if a heal is
    # unlikely, as after a commit, and could not break that pass: an asynchronous quorum heals only at the end
    # of the step, and ``total += loss`` makes autograd hold no weights.
    if models.last_step_committed and (manager.use_async_quorum or not models.are_saved_for_backward()):
        begin_step_after_backward(manager)
    else:
        loop.position.on_step_deferred()


def begin_step_before_forward(manager: Any) -> None:
    """If ``zero_grad`` has come too late to start a step, start it here, so that communication overlaps."""
    loop = loop_of(manager)
    is_needed = loop.position.has_deferred and not (manager.is_in_step() or manager.use_async_quorum)
    if is_needed and not loop.models.may_have_run_forward():
        begin_step_for_batch(manager)


def backward_must_start_step(manager: Any) -> bool:
    """Return whether the script uses ProcGuard's ``Optimizer``, and no step has started yet."""
    return loop_of(manager).turns.has_optimizer and not manager.is_in_step()


def begin_step_after_backward(manager: Any) -> None:
    """Start a step whose forward pass, or also backward pass, may have run. A heal then fails the step."""
    manager.start_quorum()
    if not (manager.has_healed() and manager.is_participating()):
        return
    members = [(member.replica_id, member.incarnation) for member in manager.members()]
    # A repeated heal at the same step and with the same members loads the same weights, so the gradients are
    # valid. Otherwise step 0, in which every attempt heals, could never commit.
    has_new_weights = loop_of(manager).position.on_late_heal(manager.current_step(), members)
    if has_new_weights:
        manager.report_error(ProcGuardError("this replica computed its gradients before it healed"))
