"""A job's script without PyTorch, a webhook that records its posts, and a reader of ``/metrics``."""

from __future__ import annotations

import json
import threading
import urllib.request
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from prometheus_client.parser import text_string_to_metric_families

LAST_STEP = 100_000
WORLD = f"""\
import os, time
from procguard.client import report_step

step = max((int(name[5:]) for name in os.listdir() if name.startswith("step-")), default=0)
while not os.path.exists("finish"):
    if os.environ["RANK"] == "1" and os.path.exists("kill"):
        os.remove("kill")
        os.kill(os.getpid(), 9)
    step += 1
    open(f"step-{{step}}", "w").close()
    report_step(step)
    time.sleep(0.1)
report_step({LAST_STEP})
"""
REPLICA = """\
import os, time
import numpy as np
from procguard.adapters.collective import RingProcessGroup
from procguard.client import Manager

manager = Manager(RingProcessGroup(), lambda state: None, dict, 1)
while not manager.should_stop():
    manager.start_quorum()
    time.sleep(0.1)
    manager.allreduce(finish := np.full(1, float(os.path.exists("finish")))).wait()
    if manager.should_commit() and manager.num_participants() == 2:
        if os.environ["REPLICA_GROUP_ID"] == "1" and os.path.exists("kill"):
            os.remove("kill")
            os.kill(os.getpid(), 9)
        if finish[0]:
            break
manager.shutdown()
"""


class _Receiver(BaseHTTPRequestHandler):
    def do_POST(self):
        self.server.posts.append(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))
        if self.server.hangs:
            self.server.closed.wait()
            return
        self.send_response(204)
        self.end_headers()

    def log_message(self, *arguments):
        pass


@contextmanager
def webhook():
    """Yield a server with ``url``, ``posts`` and ``events()``. Set ``hangs`` to have it never answer."""
    with ThreadingHTTPServer(("127.0.0.1", 0), _Receiver) as server:
        server.posts, server.hangs, server.closed = [], False, threading.Event()
        server.url = f"http://127.0.0.1:{server.server_port}/T0P-SECRET"
        server.events = lambda: [each["event"] for each in server.posts if each["event"] != "health_changed"]
        threading.Thread(target=server.serve_forever, args=(0.05,)).start()
        try:
            yield server
        finally:
            server.closed.set()
            server.shutdown()


def get(port, path="/metrics", **headers):
    request = urllib.request.Request(f"http://127.0.0.1:{port}{path}", headers=headers)
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request, timeout=60) as response:
        return response.read().decode()


def metric(port, name, **labels):
    """Return the sum of the samples of ``procguard_job_NAME`` with these labels, or 0 without a server."""
    try:
        samples = [each for family in text_string_to_metric_families(get(port)) for each in family.samples]
    except OSError:
        return 0
    wanted = [each for each in samples if each.name == f"procguard_job_{name}"]
    return sum(each.value for each in wanted if labels.items() <= each.labels.items())
