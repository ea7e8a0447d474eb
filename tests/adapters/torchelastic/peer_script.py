"""A worker script without torch that connects to its peers and fails when it loses one."""

from __future__ import annotations

CONNECT_TO_PEERS = """
# Connects to all peers, prints its ranks, and exits when a peer disconnects.
import os, select, socket, sys, time
rank, size = int(os.environ["RANK"]), int(os.environ["WORLD_SIZE"])
path = os.environ["MEETING"]
if rank == 0:
    meeting = socket.socket(socket.AF_UNIX)
    if os.path.exists(path):
        os.unlink(path)
    meeting.bind(path)
    meeting.listen(size)
    peers = [meeting.accept()[0] for _ in range(size - 1)]
    for peer in peers:
        peer.sendall(b"x")
while rank:
    peer = socket.socket(socket.AF_UNIX)
    try:
        peer.connect(path)
        if peer.recv(1):
            peers = [peer]
            break
    except OSError:
        time.sleep(0.002)
names = "RANK", "WORLD_SIZE", "GROUP_RANK", "TORCHELASTIC_RESTART_COUNT"
print("up", size, *(os.environ[name] for name in names), time.monotonic(), os.getpid())
select.select(peers, [], []) if peers else time.sleep(10000)
sys.exit("a peer is lost")
"""
