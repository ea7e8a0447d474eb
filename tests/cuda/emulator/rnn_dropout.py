"""Models the dropout state of cuDNN's RNNs. See ``get_dropout_state`` in aten/src/ATen/native/cudnn/RNN.cpp.

PyTorch's real CUDA generator decides whether that state is seeded again. The RNN itself is PyTorch's own
implementation, with masks that follow from the state.
"""

from __future__ import annotations

import ctypes
from contextlib import ExitStack, contextmanager
from functools import partial
from unittest.mock import patch

import torch

FUNCTIONS = ("lstm", "gru", "rnn_tanh", "rnn_relu")
OFFSET_PER_DRAW = 4

_take_request = ctypes.CDLL(None).take_request_to_seed_rnn
_take_request.restype = ctypes.c_bool


@contextmanager
def emulated():
    """Run RNNs as in a new process, which has no dropout state yet."""
    states = {}
    with ExitStack() as stack:
        library = stack.enter_context(torch.library._scoped_library("aten", "IMPL"))
        library.impl("_cudnn_rnn", _advance, "CUDA", allow_override=True)
        stack.enter_context(torch.backends.cudnn.flags(enabled=True))
        stack.enter_context(patch.object(torch, "_use_cudnn_rnn_flatten_weight", lambda: False))
        for name in FUNCTIONS:
            stack.enter_context(patch.object(torch._VF, name, partial(_run, getattr(torch, name), states)))
        yield


def _run(function, states, inputs, hidden, weights, has_bias, layers, dropout, is_training, *rest):
    device = inputs.device
    generator = torch.cuda.default_generators[device.index]
    seed = 0
    if is_training and dropout:
        if _take_request(ctypes.c_void_p(generator._cdata)) or device not in states:
            states[device] = _seeded(generator, device)
        ignored = inputs.detach()
        arguments = ignored, [], 0, None, ignored, None, 0, 0, 0, layers, False, dropout, True, False, []
        torch.ops.aten._cudnn_rnn.default(*arguments, states[device])
        seed = states[device].item()
    with torch.backends.cudnn.flags(enabled=False), torch.random.fork_rng([]):
        torch.default_generator.manual_seed(seed)
        return function(inputs, hidden, weights, has_bias, layers, dropout, is_training, *rest)


def _seeded(generator, device):
    with torch.random.fork_rng([]):  # emulated kernels draw from the CPU's generator
        state = torch.empty((), dtype=torch.int64, device=device).random_()
    offset = generator.get_offset()
    generator.graphsafe_get_state().set_offset(offset + OFFSET_PER_DRAW)
    return state.fill_(generator.initial_seed() * 1_000_000 + offset * 1_000)


def _advance(inputs, *arguments):
    arguments[-1].add_(1)
    return tuple(torch.empty(0, device=inputs.device) for _ in range(5))
