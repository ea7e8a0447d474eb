"""Parses a checkpoint directory, which is a path or the URL of a bucket, and opens its storage."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from pathlib import Path

from procguard.errors import UsageError
from procguard.snapshots.storage.bucket import RETRY_S, BucketStorage, require_obstore
from procguard.snapshots.storage.interface import Storage
from procguard.snapshots.storage.local import LocalStorage

SCHEMES = ("s3", "gs", "az")
_URL = re.compile(rf"({'|'.join(SCHEMES)})://([A-Za-z0-9][A-Za-z0-9._-]*)((?:/[^/\x00-\x1f\x7f]+)*)/*")
_COLLAPSED = re.compile(r"([a-z][a-z0-9+]+):/(?!/)")


@dataclass(frozen=True)
class BucketUrl:
    """A directory in a bucket. It is not path-like, so that file system calls reject it."""

    scheme: str
    bucket: str
    prefix: str

    def __str__(self) -> str:
        return f"{self.scheme}://{self.bucket}/{self.prefix}".removesuffix("/")

    def __truediv__(self, name: str) -> BucketUrl:
        return BucketUrl(self.scheme, self.bucket, f"{self.prefix}/{name}".strip("/"))

    @property
    def name(self) -> str:
        return str(self).rpartition("/")[2]


Location = Path | BucketUrl


def locate(directory: str | os.PathLike[str] | BucketUrl) -> Location:
    """Parse a path or URL, and expand ``~``. Raises ``UsageError`` for an invalid or unsupported URL."""
    if isinstance(directory, BucketUrl):
        return directory
    text = os.fspath(directory)
    # Earlier releases created a local directory for another scheme, and it must still open.
    if (collapsed := _COLLAPSED.match(text)) and (collapsed[1] in SCHEMES or not os.path.isdir(text)):
        fix = (
            f"{text.replace(':/', '://', 1)!r}" if collapsed[1] in SCHEMES else "an s3://, gs:// or az:// URL"
        )
        raise UsageError(
            f"{text!r} looks like a URL that has lost a slash, as it does in pathlib.Path; pass {fix} as a "
            "string, or the absolute path of a local directory"
        )
    if "://" not in text:
        return Path(os.path.expanduser(text))
    if not (match := _URL.fullmatch(text)) or {".", ".."} & {*match[3].split("/")}:
        raise UsageError(
            f"{text!r} is not a valid directory; use the path of a mounted directory, or s3://BUCKET/PREFIX, "
            "gs://BUCKET/PREFIX or az://CONTAINER/PREFIX"
        )
    require_obstore(text)
    return BucketUrl(match[1], match[2], match[3].strip("/"))


def absolute(directory: str | os.PathLike[str]) -> str:
    """Return a name for the directory that does not depend on the working directory."""
    location = locate(directory)
    return os.path.abspath(location) if isinstance(location, Path) else str(location)


def canonical(location: Location) -> str:
    """Return a name that differs for a copy of the directory, but not for a symbolic link to it."""
    return os.path.realpath(location) if isinstance(location, Path) else str(location)


def storage_at(location: Location, retry_s: float = RETRY_S) -> Storage:
    """Return a location's storage, without I/O. ``retry_s`` is how long a request to a bucket is retried."""
    if isinstance(location, BucketUrl):
        return BucketStorage(location.scheme, location.bucket, location.prefix, retry_s)
    return LocalStorage(location)
