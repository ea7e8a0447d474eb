"""The model weights that a recovering replica copies from a peer.

Quantized weights, such as QLoRA's base model, are excluded because they are frozen and identical on all
replicas. In addition, ``load_state_dict`` rejects the extra entries that bitsandbytes saves for them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

from procguard.errors import UsageError

BITSANDBYTES_PARAM_ATTRIBUTES = ("quant_state", "SCB")

_WEIGHTS = re.compile(r"model(-\d+-of-\d+)?\.safetensors(\.index\.json)?")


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


@contextmanager
def replacing_files(target: Path) -> Iterator[Path]:
    """Yield a private directory, whose files then replace those in ``target``, each atomically."""
    target.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(prefix=".procguard-", dir=target) as name:
        yield (private := Path(name))
        written = [path.relative_to(private) for path in private.rglob("*") if not path.is_dir()]
        for file in written:
            (target / file).parent.mkdir(parents=True, exist_ok=True)
            (private / file).replace(target / file)
    if any(_WEIGHTS.fullmatch(file.name) for file in written):  # an earlier model may have had other shards
        for old in target.iterdir():
            if _WEIGHTS.fullmatch(old.name) and Path(old.name) not in written:
                old.unlink(missing_ok=True)
