"""The allowlist of packages that a warm restart may import once, before it forks the workers.

Add a package's top-level name if importing it creates no fork-unsafe state. Add its optional dependencies
too: a package cannot be preloaded if it imports a third-party package that is not on the list.
"""

from __future__ import annotations

import re
from collections.abc import Sequence

from procguard.errors import UsageError

_PYTORCH = """
    torch torchgen functorch torchvision torchaudio torchdata torchmetrics triton cuda nvidia pynvml optree
    opt_einsum einops networkx sympy mpmath gmpy2 dill cloudpickle tabulate
"""
_FRAMEWORKS = """
    transformers accelerate datasets tokenizers safetensors huggingface_hub hf_xet kernels peft sentencepiece
    lightning lightning_fabric lightning_utilities pytorch_lightning deepspeed hjson cpuinfo msgpack ninja
    trl evaluate diffusers timm tiktoken tiktoken_ext jsonargparse docstring_parser omegaconf antlr4
"""
_DATA = """
    numpy scipy pandas pyarrow sklearn joblib threadpoolctl numexpr bottleneck PIL defusedxml fsspec
    multiprocess _multiprocess xxhash dateutil pytz tzdata regex yaml google zstandard lz4 brotli _brotli
"""
_HTTP = """
    requests urllib3 certifi chardet charset_normalizer idna socks httpx httpx2 httpcore httpcore2 h11 anyio
    sniffio truststore aiohttp aiohappyeyeballs aiosignal frozenlist multidict propcache yarl obstore
"""
_UTILITIES = """
    procguard msgspec zmq psutil click rich pygments markdown_it mdurl colorama tqdm filelock packaging jinja2
    markupsafe pydantic pydantic_core annotated_types typing_inspection typing_extensions attr attrs six
    setuptools _distutils_hack pkg_resources
    importlib_metadata zipp exceptiongroup tomli typer shellingham annotated_doc narwhals *__mypyc
"""
# Newer releases of ``numpy.testing``, which SciPy loads, import pytest wherever it is installed.
_PYTEST = """
    pytest _pytest py pluggy iniconfig
"""
SAFE_PACKAGES = tuple(f"{_PYTORCH}{_FRAMEWORKS}{_DATA}{_HTTP}{_UTILITIES}{_PYTEST}".split())
ORDER_SENSITIVE_PACKAGES = (
    "unsloth",
    "unsloth_zoo",
    "comet_ml",
    "isaacgym",
    "sklearnex",
    "gevent",
    "eventlet",
)
"""These must be imported before the packages that they patch, so nothing that follows them is preloaded."""


def package_patterns(names: str | Sequence[str]) -> tuple[str, ...]:
    """Parse and validate the value of ``--preload``: a list or a comma-separated string of package names."""
    patterns = tuple(name.strip() for name in (names.split(",") if isinstance(names, str) else names))
    for pattern in patterns:
        if not re.fullmatch(r"[\w*]+", pattern):
            raise UsageError(
                f"{pattern!r} is not a valid package to preload. Use top-level import names, such as "
                "timm,my_lib, in which * matches any text"
            )
    return patterns


def preloaded(warm_restart: bool | Sequence[str] | None) -> tuple[str, ...] | None:
    """Return the packages to preload in addition to the safe ones, or None without ``--warm-restart``."""
    if not warm_restart:
        return None
    return package_patterns(warm_restart) if isinstance(warm_restart, Sequence) else ()
