"""``dlrover-run``, with the argument that PyTorch's ``SubprocessHandler`` has gained since DLRover 0.6.1."""

from __future__ import annotations

from functools import partial

from dlrover.trainer.torch import elastic_run
from dlrover.trainer.torch.main import main

if __name__ == "__main__":
    elastic_run.SubprocessHandler = partial(elastic_run.SubprocessHandler, numa_options=None)
    main()
