"""The snapshot server, which keeps a node's snapshots when its workers crash, and writes them to disk.

The server runs in ``procguard-run``. ``core`` accepts the workers' connections, ``store`` owns the shared
memory, and ``writer`` saves it. Workers use ``client``, and ``messages`` defines what the two sides send.

``peaks`` measures the memory that the workers need, ``worker_writes`` tracks their own checkpoint writes, and
``endings`` records how each training has ended.
"""
