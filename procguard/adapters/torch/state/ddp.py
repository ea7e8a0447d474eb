"""What ``DistributedDataParallel`` learns while it trains, and would have to learn again after a restart.

After its first backward pass, or its second with ``static_graph``, DDP sorts the gradients into buckets by
the order of their arrival. With more than two ranks, a gradient's place in its bucket decides the order of
its sum, and therefore its last bit. A communication hook such as PowerSGD keeps its state by bucket.

So the order is saved. DDP has no way to set it, so a resume runs a backward pass of zeros in that order.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import Any, TypedDict

import torch
import torch.distributed as dist
from torch import nn

from procguard.adapters.torch.internals import ddp as internals
from procguard.adapters.torch.model.parallelism import ddp_modules

ParametersOf = Callable[[nn.Module], Iterable[torch.Tensor]]


class WrapperRecord(TypedDict):
    """Parameters are identified by their index. Text keeps a snapshot from traversing thousands of them."""

    order: str
    """The parameters in the order of their buckets. Empty until DDP has sorted them."""
    arrivals: str
    """With ``static_graph``, how often each parameter receives a gradient in one backward pass."""
    broadcasts_buffers: bool
    """Whether the next forward pass broadcasts them. It does not after an evaluation or ``no_sync``."""


class DdpRecord(TypedDict):
    wrappers: list[WrapperRecord]


class DdpState:
    """Saves and restores the bucket order of each DDP wrapper in a model.

    ``parameters_of`` lists a wrapper's parameters for ``save``, if the caller knows them already.
    """

    record_type = DdpRecord

    def __init__(self, model: nn.Module, parameters_of: ParametersOf = nn.Module.parameters) -> None:
        self._parameters_of = parameters_of
        self._wrappers = [_Wrapper(module) for module in ddp_modules(model)]

    def hook_states(self) -> dict[str, Any]:
        """Return the states of the communication hooks, which ``Attributes`` saves."""
        states = [state for wrapper in self._wrappers for state in internals.hook_states(wrapper.ddp)]
        return {f"the state of DDP hook {index}": state for index, state in enumerate(states)}

    def step_ended(self) -> None:
        """Sort the buckets now, as the next forward pass would. This is a collective."""
        for wrapper in self._wrappers:
            wrapper.step_ended()

    def save(self) -> DdpRecord:
        return DdpRecord(wrappers=[wrapper.save(self._parameters_of) for wrapper in self._wrappers])

    def load(self, record: DdpRecord) -> list[str]:
        """Restore the bucket orders.

        This is a collective. It runs the hooks of a backward pass, so load everything else afterward.
        """
        for wrapper, saved in zip(self._wrappers, record["wrappers"], strict=False):
            wrapper.load(saved)
        return []


class _Wrapper:
    def __init__(self, ddp: Any) -> None:
        self.ddp = ddp
        self._order: list[nn.Parameter] = []
        self._arrivals = Counter[int]()
        self._hooks: list[Any] = []
        self._has_loaded = False
        """Whether the ranks have exchanged their saved orders."""
        if self._depends_on_order and ddp.static_graph and not internals.has_trained(ddp):
            trained = [parameter for parameter in ddp.parameters() if parameter.requires_grad]
            self._hooks = [parameter.register_post_accumulate_grad_hook(self._count) for parameter in trained]
            self._hooks.append(ddp.register_forward_pre_hook(self._before_forward))

    @property
    def _depends_on_order(self) -> bool:
        ddp = self.ddp
        # With ``find_unused_parameters``, DDP sorts its buckets only if the graph is static.
        is_sorted = internals.has_reducer(ddp) and (ddp.static_graph or not ddp.find_unused_parameters)
        return is_sorted and (ddp.process_group.size() > 2 or bool(internals.hook_states(ddp)))

    def _count(self, parameter: torch.Tensor) -> None:
        self._arrivals[id(parameter)] += 1

    def _before_forward(self, *_: Any) -> None:
        """Stop counting arrivals after the first backward pass.

        With gradient accumulation, a second pass begins before the first step ends.
        """
        if self._arrivals:
            self._stop_counting()

    def _stop_counting(self) -> None:
        while self._hooks:
            self._hooks.pop().remove()

    def step_ended(self) -> None:
        self._before_forward()
        if not self._order and self._depends_on_order and internals.sort_buckets(self.ddp):
            self._order = internals.bucket_order(self.ddp)

    def save(self, parameters_of: ParametersOf) -> WrapperRecord:
        # Pruning changes the order of a module's parameters, so their indices cannot be kept.
        parameters = list(parameters_of(self.ddp)) if self._order or self._arrivals else []
        indices = {id(parameter): str(index) for index, parameter in enumerate(parameters)}
        return WrapperRecord(
            order=" ".join(indices[id(parameter)] for parameter in self._order if id(parameter) in indices),
            arrivals=" ".join(
                str(self._arrivals[id(parameter)]) for parameter in parameters if self._arrivals
            ),
            broadcasts_buffers=bool(self.ddp.require_forward_param_sync),
        )

    def load(self, saved: WrapperRecord) -> None:
        ddp = self.ddp
        parameters = list(self.ddp.parameters())
        ddp.require_forward_param_sync = saved["broadcasts_buffers"]
        counts = [int(index) for index in saved["arrivals"].split()]
        indices = [int(index) for index in saved["order"].split()]
        if max(indices, default=-1) >= len(parameters) or len(counts) not in (0, len(parameters)):
            # An edit has tied or untied weights, so the saved indices mean other parameters.
            counts = []
            indices = []
        # ``has_trained`` means that DDP has already sorted its buckets or recorded its static graph.
        # ``counts`` is saved only with ``static_graph``. A mismatch means that the record does not apply.
        if not self._depends_on_order or internals.has_trained(ddp) or bool(counts) != ddp.static_graph:
            return
        if not (self._has_loaded or ddp.static_graph):
            indices = self._order_of_any_rank(indices, len(parameters))
            self._has_loaded = True
        order = [parameters[index] for index in indices]
        if order and {*map(id, order)} != {*map(id, internals.bucket_order(ddp))}:
            return  # the script has been edited to train other parameters
        # A static graph first needs a pass in which DDP counts each parameter's gradients.
        if ddp.static_graph:
            self._stop_counting()
            self._arrivals.update(dict(zip(map(id, parameters), counts, strict=True)))
            internals.rehearse_backward(ddp, self._repeated(parameters))
            order = self._repeated(order)
        if order:
            internals.rehearse_backward(ddp, order)
            self.step_ended()

    def _order_of_any_rank(self, own: list[int], length: int) -> list[int]:
        """Return the order that any of the ranks has saved. This is a collective.

        A rank that has sorted its buckets in ``join()``, without a forward pass, has saved no order.
        """
        indices = torch.tensor(own + [-1] * (length - len(own)), device=self.ddp.device)
        dist.all_reduce(indices, dist.ReduceOp.MAX, self.ddp.process_group)
        return [index for index in indices.tolist() if index >= 0]

    def _repeated(self, parameters: list[nn.Parameter]) -> list[nn.Parameter]:
        return [parameter for parameter in parameters for _ in range(self._arrivals[id(parameter)])]
