"""The Manager of a PyTorch job. Read ``training_manager`` first."""
