"""The state of a script that has its own loop and a ``Checkpointer``.

- ``variables``: the dictionaries, namespaces and generators that it passes.
- ``wrappers``: the objects inside those of Accelerate and Fabric.
- ``accelerator``: Accelerate's counts of batches and saves.
- ``updates``: its optimizer steps, and the gradients that wait for one.
- ``forgotten``: the warning about what it does not pass.
- ``numbers``: the message about numbers that a restart has set back, which ``walk`` finds.
- ``rebuilt``: the state of its modules that a resume must leave to it.
- ``shared_tensors``: its tensors that share the memory of a weight.
"""
