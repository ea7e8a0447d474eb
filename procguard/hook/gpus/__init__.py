"""Evidence about waits under NCCL, whose calls return before they have run."""
