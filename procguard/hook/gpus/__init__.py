"""Evidence about waits under NCCL, whose calls return before they have run.

``blocking`` finds out whether NCCL blocks the main thread, and ``waits`` whether the GPU waits for a peer.
"""
