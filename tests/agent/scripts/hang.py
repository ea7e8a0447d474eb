"""A script whose rank 0 hangs past a deadline set with PyTorch's ``FileTimerClient``."""

from __future__ import annotations

import os
import sys
import time

from torch.distributed.elastic import timer

timer.configure(timer.FileTimerClient(os.environ["TORCHELASTIC_TIMER_FILE"]))
with timer.expires(after=60):
    sys.stdout.write(f"rank {os.environ['RANK']} works\n")
if os.environ["RANK"] == "0":
    with timer.expires(after=0.1):
        time.sleep(1000)
time.sleep(1000)
