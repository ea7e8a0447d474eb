"""What ``DistributedDataParallel`` learns while it trains, and would have to learn again after a restart.

After its first backward pass, DDP sorts the gradients into buckets by the order of their arrival. With more
than two ranks, a gradient's place in its bucket decides the order of its sum, and therefore its last bit.
"""

from __future__ import annotations

from typing import Any

from torch import nn

from procguard.adapters.torch.model.parallelism import ddp_modules


class DdpState:
    def __init__(self, model: nn.Module) -> None:
        self._wrappers: list[Any] = list(ddp_modules(model))
        self._orders: list[list[int] | None] = [None] * len(self._wrappers)

    def step_ended(self) -> None:
        """Sort the buckets now, as the next forward pass would. This is a collective."""
        for index, ddp in enumerate(self._wrappers):
            if self._orders[index] is None and _depends_on_order(ddp):
                ddp._has_rebuilt_buckets |= ddp.reducer._rebuild_buckets()
                if ddp._has_rebuilt_buckets:
                    places = {id(each): place for place, each in enumerate(ddp.parameters())}
                    buckets = ddp.reducer._get_zeros_like_grad_buckets()
                    self._orders[index] = [places[id(each)] for one in buckets for each in one.parameters()]

    def state_dict(self) -> dict[str, Any]:
        return {
            "orders": [order and " ".join(map(str, order)) for order in self._orders],
            "broadcasts_buffers": [each.require_forward_param_sync for each in self._wrappers],
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        saved = zip(self._wrappers, state["orders"], state["broadcasts_buffers"], strict=False)
        for ddp, order, broadcasts in saved:
            ddp.require_forward_param_sync = broadcasts
            if order and _depends_on_order(ddp) and not ddp._has_rebuilt_buckets:
                _sort_buckets(ddp, list(map(int, order.split())))


def _depends_on_order(ddp: Any) -> bool:
    return ddp.process_group.size() > 2 and not (ddp.find_unused_parameters or ddp.static_graph)


def _sort_buckets(ddp: Any, order: list[int]) -> None:
    """Show the reducer a backward pass in which zero gradients arrive in ``order``."""
    parameters = list(ddp.parameters())
    if not all(parameters[place].requires_grad for place in order):
        return
    ddp.reducer.prepare_for_forward()
    ddp.reducer.prepare_for_backward([])
    for place in order:
        (parameters[place].sum() * 0).backward()
    ddp._has_rebuilt_buckets = ddp.reducer._rebuild_buckets()
    for place in order:
        parameters[place].grad = None
