"""``Storage`` in an S3, GCS or Azure bucket. This is the only module that uses obstore."""

from __future__ import annotations

import os
import re
import time
from collections import deque
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from datetime import timedelta
from functools import lru_cache
from importlib.util import find_spec
from typing import Any, TypeVar
from uuid import uuid4

from procguard.errors import UsageError
from procguard.snapshots.storage.interface import Entry, ReadInto

T = TypeVar("T")

RETRY_S = 60.0
PART_BYTES = 16 << 20
PARTS_MAX = 9_000
"""S3 and GCS allow 10,000 parts per object. The rest is a margin, because sizes are estimates."""
IN_FLIGHT_BYTES = 128 << 20
WINDOW_BYTES_MIN = 1 << 20
WINDOW_BYTES_MAX = 32 << 20
WINDOWS_MAX = 4
_COALESCE_BYTES = 1 << 20
_SETTING_PREFIXES = ("AWS_", "GOOGLE_", "AZURE_")
_SERVER_ERROR = re.compile(r"<Code>(.*?)</Code>\s*<Message>(.*?)</Message>", re.DOTALL)
_TEMPORARY_STATUS = re.compile(r"HTTP error|status code: (408|429|50[0234])\b")
_FAILED_REQUEST = re.compile(r"Error performing [A-Z]+ (https?://[^/\s]+)\S* in .*? - (.*)", re.DOTALL)


class _Overtaken(OSError):
    """Azure has discarded the parts of an upload, because another upload to that name has finished."""


def require_obstore(url: str) -> None:
    if find_spec("obstore") is None:
        raise UsageError(f"{url!r} requires obstore; run pip install '.[bucket]' in ProcGuard's clone")


def part_plan(size: int) -> tuple[int, int]:
    """Return the part size for an object of about ``size`` bytes, and how many parts to upload at a time."""
    part_bytes = max(PART_BYTES, -(-size // PARTS_MAX))
    return part_bytes, max(2, IN_FLIGHT_BYTES // part_bytes)


class BucketStorage:
    """The objects under one prefix of a bucket. ``interface.Storage`` describes the methods.

    Reads credentials and endpoints from the provider's environment variables.
    """

    def __init__(self, scheme: str, bucket: str, prefix: str, retry_s: float = RETRY_S) -> None:
        self._scheme = scheme
        self._bucket = bucket
        self._prefix = prefix
        self._retry_s = retry_s
        self._windows: deque[_Download] = deque()

    def check(self) -> None:
        """Also check that the server rejects a second create, on which commits and the lease depend."""
        name = f".procguard-probe-{uuid4().hex}"
        self.create(name, b"first")
        is_overwritten = self.create(name, b"second")
        self.delete(name)
        if is_overwritten:
            raise OSError("the server ignores conditional writes (If-None-Match); upgrade it")

    def names(self, directory: str = "") -> list[str]:
        listing = self._list(directory)
        paths = [*listing["common_prefixes"], *(entry["path"] for entry in listing["objects"])]
        return [path.rstrip("/").rpartition("/")[2] for path in paths]

    def entries(self, directory: str, prefix: str = "") -> list[Entry]:
        return [
            Entry(
                entry["path"].rpartition("/")[2],
                entry["size"],
                entry["last_modified"].timestamp(),
                f"{entry['last_modified']} {entry['e_tag']}",
            )
            for entry in self._list(directory)["objects"]
            if entry["path"].rpartition("/")[2].startswith(prefix)
        ]

    def read(self, name: str, limit: int) -> bytes:
        def download(store: Any) -> bytes:
            content = bytearray()
            for piece in store.get(name).stream(_COALESCE_BYTES):
                content += piece
                if len(content) >= limit:
                    break
            return bytes(content[:limit])

        return self._request(download)

    def read_range(self, name: str, start: int, limit: int) -> bytes:
        return bytes(self._request(lambda store: store.get_range(name, start=start, length=limit)))

    @contextmanager
    def open(self, name: str) -> Iterator[ReadInto]:
        size = self._request(lambda store: store.head(name)["size"])

        def fetch(start: int, end: int) -> memoryview:
            # A rank may read from the files of thousands of ranks, so only the last few keep their windows.
            with suppress(ValueError):
                self._windows.remove(download)
            self._windows.append(download)
            if len(self._windows) > WINDOWS_MAX:
                self._windows.popleft().forget()
            return memoryview(self._request(lambda store: store.get_range(name, start=start, end=end)))

        download = _Download(size, fetch)
        try:
            yield download.read_into
        finally:
            download.forget()

    def put(self, name: str, content: bytes) -> None:
        self._request(lambda store: store.put(name, content, use_multipart=False))

    def create(self, name: str, content: bytes) -> bool:
        """Create an object unless it exists, and return whether this call has created it.

        A file that already has this content counts as created, because a response can be lost.
        """
        deadline = time.monotonic() + self._retry_s
        pause_s = 0.05
        while True:
            try:
                self._request(lambda store: store.put(name, content, mode="create"))
                return True
            except FileExistsError:
                # S3 also reports a conflict with a concurrent request, which may then fail.
                with suppress(FileNotFoundError):
                    return self.read(name, len(content) + 1) == content
                if time.monotonic() > deadline:
                    raise
            pause_s = min(2 * pause_s, 1.0)
            time.sleep(pause_s)

    def delete(self, name: str) -> None:
        with suppress(FileNotFoundError):
            self._request(lambda store: store.delete(name))

    def identity(self, directory: str) -> int:
        return 0  # the number tells node-local copies of a directory apart, and a bucket has none

    @contextmanager
    def upload(self, name: str, size: int, on_progress: Callable[[], None]) -> Iterator[Upload]:
        """Stream an object of about ``size`` bytes. It appears only if the block raises no exception.

        Concurrent uploads to one name must have the same content, because any of them may be kept.
        """
        part_bytes, concurrency = part_plan(size)
        try:
            with self._client() as store:
                from obstore import open_writer

                writer = open_writer(store, name, buffer_size=part_bytes, max_concurrency=concurrency)
                upload = Upload(writer.write, on_progress)
                # On an exception, the writer aborts the multipart upload.
                with writer:
                    yield upload
                    upload.flush()
        except _Overtaken:
            self._request(lambda store: store.head(name))  # raises unless the other writer's object exists

    def _list(self, directory: str) -> Any:
        return self._request(lambda store: store.list_with_delimiter(directory or None))

    def _request(self, send: Callable[[Any], T]) -> T:
        """Call ``send`` with the client. obstore repeats most failed requests, but not every reset one."""
        deadline = time.monotonic() + self._retry_s
        pause_s = 0.02
        while True:
            try:
                with self._client() as store:
                    return send(store)
            except ConnectionError:
                if time.monotonic() > deadline:
                    raise
            pause_s = min(2 * pause_s, 1.0)
            time.sleep(pause_s)

    @contextmanager
    def _client(self) -> Iterator[Any]:
        """Yield the obstore client, and convert its exceptions to ``OSError``."""
        from obstore import exceptions

        settings = frozenset(
            variable for variable in os.environ.items() if variable[0].startswith(_SETTING_PREFIXES)
        )
        try:
            yield _connect(self._scheme, self._bucket, self._prefix, self._retry_s, settings)
        except (exceptions.BaseError, OSError) as error:
            text = str(error).partition("\n\nDebug source")[0]
            kind: type[OSError] = OSError
            if isinstance(error, (FileNotFoundError, exceptions.NotFoundError)):
                kind = FileNotFoundError
            elif isinstance(error, (exceptions.AlreadyExistsError, exceptions.PreconditionError)):
                kind = FileExistsError
            elif isinstance(error, (exceptions.PermissionDeniedError, exceptions.UnauthenticatedError)):
                kind = PermissionError
            elif isinstance(error, ConnectionError) or _TEMPORARY_STATUS.search(text):
                kind = ConnectionError
            if match := _SERVER_ERROR.search(text):
                kind = _Overtaken if match[1] == "InvalidBlockList" else kind
                message = match[2].partition("\n")[0]  # Azure adds the request's ID and time
                text = f"{message.rstrip('.')} ({match[1]})"
            elif match := _FAILED_REQUEST.search(text):  # without timings, so that repeats are logged once
                text = f"{match[1]}: {match[2]}"
            raise kind(text) from None


class Upload:
    """The part of a file's interface that writers use. Parts are sent while the caller produces the next."""

    def __init__(self, send: Callable[[bytes], object], on_progress: Callable[[], None]) -> None:
        self._send = send
        self._on_progress = on_progress
        self._pending = bytearray()
        self._position = 0

    def write(self, data: bytes | memoryview) -> int:
        if len(data) < _COALESCE_BYTES:
            self._pending += data
            if len(self._pending) >= _COALESCE_BYTES:
                self.flush()
        else:
            self.flush()
            self._send(bytes(data))  # copies only a view, whose memory may change before it is sent
        self._position += len(data)
        self._on_progress()
        return len(data)

    def tell(self) -> int:
        return self._position

    def flush(self) -> None:
        if self._pending:
            self._send(bytes(self._pending))
            self._pending.clear()


class _Download:
    """Merges small reads into range requests. The window grows while the reads are sequential."""

    def __init__(self, size: int, fetch: Callable[[int, int], memoryview]) -> None:
        self._size = size
        self._fetch = fetch
        self.forget()

    def forget(self) -> None:
        self._start = 0
        self._window = memoryview(b"")

    def read_into(self, view: memoryview, offset: int) -> int:
        if offset >= self._size:
            return 0
        skipped = offset - self._start
        if not 0 <= skipped < len(self._window):
            is_sequential = 0 <= skipped < len(self._window) + WINDOW_BYTES_MIN
            length = max(WINDOW_BYTES_MIN, len(view))
            if is_sequential:
                length = max(length, 2 * len(self._window))
            self._window = self._fetch(offset, min(self._size, offset + min(length, WINDOW_BYTES_MAX)))
            self._start = offset
            skipped = 0
        piece = self._window[skipped : skipped + len(view)]
        view[: len(piece)] = piece
        return len(piece)


@lru_cache(maxsize=16)
def _connect(
    scheme: str, bucket: str, prefix: str, retry_s: float, settings: frozenset[tuple[str, str]]
) -> Any:
    """Return the obstore client for a bucket and its settings.

    Clients are shared, because each has its own connections and fetches its own temporary credentials.
    """
    from obstore import store

    backoff = {"init_backoff": timedelta(seconds=0.1), "max_backoff": timedelta(seconds=3), "base": 2}
    retries = {"max_retries": 100, "retry_timeout": timedelta(seconds=retry_s), "backoff": backoff}
    options: dict[str, Any] = {"timeout": timedelta(seconds=2 * retry_s)}
    config: dict[str, Any] = {}
    if endpoint := _endpoint(scheme, dict(settings)):
        options["allow_http"] = endpoint.startswith("http://")
        config["endpoint"] = endpoint
    kind: Any = {"s3": store.S3Store, "gs": store.GCSStore, "az": store.AzureStore}[scheme]
    return kind(bucket, prefix=prefix or None, client_options=options, retry_config=retries, **config)


def _endpoint(scheme: str, environment: Mapping[str, str]) -> str | None:
    names = {
        "s3": ("AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"),
        "az": ("AZURE_STORAGE_ENDPOINT", "AZURE_ENDPOINT"),
    }
    return next(filter(None, map(environment.get, names.get(scheme, ()))), None)


os.register_at_fork(after_in_child=_connect.cache_clear)
