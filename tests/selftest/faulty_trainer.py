"""The self-test's trainer, with a bug in ProcGuard: heals and resumes drop the optimizer's state."""

from __future__ import annotations

import os

from procguard.adapters.torch.replicas.setup import healed_parts
from procguard.adapters.torch.state.model import ModelState
from procguard.selftest import trainer

if __name__ == "__main__":
    # A replica that starts late heals too, which would fail the self-test before its first kill.
    if int(os.environ.get("TORCHELASTIC_RESTART_COUNT", "0")):
        ModelState.load_optimizer = healed_parts.load_optimizer_state = lambda *_: None
    trainer.main()
