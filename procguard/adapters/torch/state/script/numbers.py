"""Names the script's numbers that training had changed, and that a restart has set back.

An example is a local ``best_loss``. Each snapshot holds the initial and the current value of such numbers.
They are not restored: ``Session`` only prints a line about them after a resume.
"""

from __future__ import annotations

import json

import numpy as np
import torch

from procguard.adapters.torch.state.script.walk import script_variables
from procguard.containment.causes import reading_script_objects
from procguard.system.text import join_names

INT_BITS_MAX = 1024
"""Python refuses to print a much longer integer."""
DEPTH_MAX = 2
VARIABLES_MAX = 600
NUMBERS_MAX = 40
NAMES_MAX = 6
WATCHED_STEPS = 10
FRAMEWORKS = frozenset(["torch", "transformers", "accelerate", "lightning", "pytorch_lightning", "deepspeed"])
"""The objects of these packages are saved, or else named by ``ForgottenState``."""

_first_values: dict[str, str] = {}
"""Each number at the start of this process's first training. A restart skips the finished trainings."""


class ScriptNumbers:
    """Follows the numbers in the script's variables.

    A number has started over if a resumed process begins with the same value as the earlier one did.

    That is never so for a reading of a clock, or for a number whose initial value the user has edited.
    """

    def __init__(self) -> None:
        self._initial: dict[str, str] | None = None
        self._saved: dict[str, list[str]] = {}
        self._changed: set[str] = set()
        self._steps_to_watch = 0

    def batch_fetched(self) -> None:
        if self._initial is None:
            self._begin()

    def step_ended(self) -> None:
        """Read the initial values if no batch has done so, and then watch them for a few steps.

        A loop without batches is first seen inside its body. A number that returns to its first value there
        is periodic, and is dropped.
        """
        if self._initial is None:
            self._begin()
            self._steps_to_watch = WATCHED_STEPS
        elif self._steps_to_watch:
            self._steps_to_watch -= 1
            changed = set(self._changes())
            for label in self._changed - changed:
                del self._initial[label]
            self._changed = changed

    def save(self) -> str:
        """Return the initial values and the current value of each changed number, as JSON."""
        return json.dumps(dict(list(self._changes().items())[:NUMBERS_MAX]))

    def load(self, record: str) -> None:
        """Call once the state is loaded. A number that has its saved value again was restored."""
        live = _read()
        saved = json.loads(record)
        self._saved = {label: values for label, values in saved.items() if live.get(label) != values[-1]}

    def take_message(self) -> str:
        """Call after ``step_ended``. Returns a line once per resume, if any number has started over."""
        restarted = []
        # ``initial`` has the values at the start of the earlier process's first and latest training.
        for label, (*initial, saved) in self._saved.items():
            current = (self._initial or {}).get(label)
            if current in initial and current != saved:
                restarted.append(f"{label} from {saved} to {current}")
        self._saved = {}
        if not restarted:
            return ""
        return (
            f"Resuming has set back {join_names(restarted, NAMES_MAX)}. That matters only if training or "
            "its results depend on such a number. procguard-run --rehearse tests that."
        )

    def _begin(self) -> None:
        self._initial = _read()
        for label, value in self._initial.items():
            _first_values.setdefault(label, value)

    def _changes(self) -> dict[str, list[str]]:
        if not self._initial:
            return {}
        return {
            label: [_first_values[label], self._initial[label], value]
            for label, value in _read().items()
            if value != "None" and self._initial.get(label, value) != value
        }


def _read() -> dict[str, str]:
    """Return the script's numbers as text, by their labels.

    None counts as a number, because a best score often begins with it. A GPU is never read.
    """
    numbers = {}
    with reading_script_objects():
        for variable in script_variables(DEPTH_MAX, VARIABLES_MAX, FRAMEWORKS):
            value = variable.value
            kind = type(value)
            is_scalar_tensor = kind is torch.Tensor and value.is_cpu and value.ndim == 0
            if (is_scalar_tensor and not value.requires_grad) or issubclass(kind, np.number):
                value = value.item()
            if value is None or (type(value) is int and value.bit_length() <= INT_BITS_MAX):
                numbers[variable.label] = str(value)
            elif type(value) is float:
                numbers[variable.label] = f"{value:.12g}"
    return numbers
