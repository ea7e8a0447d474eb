"""Views complex tensors as real ones, since some operators reject them (``broadcast`` in PyTorch 2.6)."""

from __future__ import annotations

import sys
from typing import Any


def as_real(tensor: Any) -> Any:
    """Return a view of the pairs that a complex tensor stores. A real tensor is returned unchanged.

    The gradient of ``weight.conj()`` is conjugated lazily. The view of such a tensor has the opposite sign in
    its imaginary parts, because resolving the conjugation would copy it.
    """
    if not tensor.is_complex():
        return tensor
    return sys.modules["torch"].view_as_real(tensor.conj() if tensor.is_conj() else tensor)
