"""What a job's state is: its parts, and how each is saved and restored. ``checkpointing`` stores them.

``job`` composes the parts, for ``Checkpointer`` and for ``--auto-prepare`` alike. Start there.

| Part | Module |
|---|---|
| Weights, and optimizer state by parameter | ``model``, with ``pruning``, ``buffers`` and ``trainable`` |
| Other optimizers; DeepSpeed and FSDP1 | ``optimizers``; ``engines`` |
| The bucket order of DDP | ``ddp`` |
| RNG state | ``rng`` |
| Data position | ``data`` |
| Objects that the script hands over by name | ``declared`` |
| The plain variables and waiting gradients of a hand-written loop | ``script`` |
| All other objects of the script | ``attributes``, with ``graph``, ``objects`` and ``signatures`` |

``attribute_loading`` has the steps with which ``attributes`` restores an object.
``values`` is the value encoder, and ``object_values`` extends it for ``attributes``. ``migration`` reads the
records of release 13b36b59. Nothing here depends on code that exists only for replicas.

The remaining modules are helpers: ``weight_loading`` and ``subclasses`` for quantized weights, ``transforms``
for those of datasets, ``digests`` and ``shortcuts`` to detect changes, ``side_effects`` to undo a hook,
``findings`` for the resume check, and ``description`` for exports.
"""
