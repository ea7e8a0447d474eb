"""Tools that search for bugs in ProcGuard. They run from a clone, and are not installed.

- ``sim``: runs the real state machines through random faults, on a virtual clock.
- ``fuzz``: sends invalid input to the decoders and to a running lighthouse.
- ``nemesis``: injects faults into real jobs, and compares their results with a reference.
- ``inject``: makes ProcGuard's own functions raise in real jobs, and checks what that costs.
"""
