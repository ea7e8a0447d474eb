"""Reads arrays and tensors, for snapshots and for heals alike. Only ``device_sums`` imports PyTorch."""
