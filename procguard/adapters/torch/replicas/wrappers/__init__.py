"""The model and optimizers that ``prepare`` returns. Read ``prepared`` first."""
