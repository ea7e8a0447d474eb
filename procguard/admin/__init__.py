"""The lighthouse admin client, shared by the command line and the HTTP API.

``query`` locates a lighthouse and reads the status of its jobs. ``commands`` evicts and drains replicas.

``directory`` finds a job through its checkpoint directory, and ``stop_requests`` stops one through a file
there.
"""

from __future__ import annotations
