"""What failures and snapshots cost a job without replicas, compared with torchrun and with replicas."""
