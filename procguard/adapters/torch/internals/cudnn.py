"""Reaches the RNG state of the dropout between the layers of a cuDNN RNN, for which PyTorch has no API.

PyTorch keeps one such state per GPU, as a tensor. It seeds that state from the GPU's generator in the first
RNN call, and again after each ``manual_seed`` or ``set_rng_state``. It passes the tensor to ``_cudnn_rnn``,
so the functions here call a tiny RNN, and stop that call before it launches a kernel.
"""

from __future__ import annotations

from collections.abc import Callable
from functools import cache
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode


def has_dropout_state(module: torch.nn.Module) -> bool:
    return isinstance(module, torch.nn.RNNBase) and module.num_layers > 1 and module.dropout > 0


def is_available() -> bool:
    return bool(torch.backends.cudnn.enabled and torch.version.cuda)


def dropout_state(device: int) -> torch.Tensor | None:
    """Return the tensor with a GPU's state, or None if the next RNN call will seed a new one."""
    state = _intercept_rnn(device, may_seed=False)
    if state is None:  # the call has consumed a request to seed
        request_seeding(device)
    return state


def seeded_dropout_state(device: int) -> torch.Tensor | None:
    """Like ``dropout_state``, but first seed the state if that is due, which advances the GPU's generator."""
    return _intercept_rnn(device, may_seed=True)


def request_seeding(device: int) -> None:
    torch.cuda.set_rng_state(torch.cuda.get_rng_state(device), device)


def set_rng_state_only(state: torch.Tensor, device: int) -> None:
    """Like ``torch.cuda.set_rng_state``, without its request to seed the dropout state again."""
    # This second generator shares the seed and the offset of the default one, but not its request.
    torch.cuda.default_generators[device].graphsafe_get_state().set_state(state)


class _Intercepted(Exception):
    def __init__(self, state: torch.Tensor | None) -> None:
        super().__init__()
        self.state = state


class _Interception(TorchDispatchMode):
    def __init__(self, *, may_seed: bool) -> None:
        super().__init__()
        self._may_seed = may_seed

    def __torch_dispatch__(
        self, function: Callable[..., Any], types: Any, args: Any = (), kwargs: Any = None
    ) -> Any:
        if function is torch.ops.aten._cudnn_rnn.default:
            raise _Intercepted(args[-1])
        if function is torch.ops.aten.random_.default and not self._may_seed:
            raise _Intercepted(None)
        return function(*args, **(kwargs or {}))


def _intercept_rnn(device: int, *, may_seed: bool) -> torch.Tensor | None:
    with torch.cuda.device(device), torch.no_grad(), torch.autocast("cuda", enabled=False):
        rnn = _tiny_rnn(device)
        inputs = torch.empty(1, 1, 1, dtype=torch.float32, device=device)
        hidden = torch.empty(2, 1, 1, dtype=torch.float32, device=device)
        try:
            with _Interception(may_seed=may_seed):
                rnn.forward(inputs, hidden)
        except _Intercepted as intercepted:
            return intercepted.state
    return None


@cache
def _tiny_rnn(device: int) -> torch.nn.RNN:
    # On the meta device, initializing the weights draws no random numbers.
    rnn = torch.nn.RNN(1, 1, num_layers=2, dropout=0.5, device="meta", dtype=torch.float32)
    return rnn.to_empty(device=torch.device("cuda", device))
