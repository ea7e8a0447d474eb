"""The model weights that a recovering replica copies from a peer.

Quantized weights, such as QLoRA's base model, are excluded because they are frozen and identical on all
replicas. In addition, ``load_state_dict`` rejects the extra entries that bitsandbytes saves for them.
"""

from __future__ import annotations

from itertools import chain
from typing import Any

from procguard.errors import UsageError

BITSANDBYTES_PARAM_ATTRIBUTES = ("quant_state", "SCB")


class Weights:
    """A model's state without its quantized weights."""

    def __init__(self, model: Any) -> None:
        self._model = model

    def state_dict(self) -> dict[str, Any]:
        state: dict[str, Any] = self._model.state_dict()
        if not (quantized := self._quantized_names()):
            return state
        parameters = self._model.named_parameters(remove_duplicate=False)
        buffers = self._model.named_buffers(remove_duplicate=False)
        plain = {name for name, _ in chain(parameters, buffers)} - quantized
        return {name: part for name, part in state.items() if name in plain}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Load the weights. Raises ``UsageError`` if the keys do not match this model's."""
        missing, unexpected = self._model.load_state_dict(state, strict=False)
        if differing := sorted({*missing, *unexpected} - self._quantized_names()):
            raise UsageError(
                f"the model differs from the other replicas' in {len(differing)} keys, including "
                f"{', '.join(differing[:3])}; start all replicas with the same model"
            )

    def _quantized_names(self) -> set[str]:
        return {
            name
            for name, parameter in self._model.named_parameters(remove_duplicate=False)
            if not parameter.requires_grad
            and any(hasattr(parameter, attribute) for attribute in BITSANDBYTES_PARAM_ATTRIBUTES)
        }
