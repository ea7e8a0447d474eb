"""The packages that the standby (the process that forks workers) may preload by default, by top-level name.

A package belongs here if importing it creates no state that is unsafe to share after a fork. Also list the
optional dependencies that the package imports. If such a dependency is installed but not listed, the package
cannot be preloaded.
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
    lightning lightning_fabric lightning_utilities pytorch_lightning
"""
_DATA = """
    numpy scipy pandas pyarrow sklearn joblib threadpoolctl numexpr bottleneck PIL defusedxml fsspec
    multiprocess _multiprocess xxhash dateutil pytz tzdata regex yaml google zstandard lz4 brotli _brotli
"""
_HTTP = """
    requests urllib3 certifi chardet charset_normalizer idna socks httpx httpx2 httpcore httpcore2 h11 anyio
    sniffio truststore aiohttp aiohappyeyeballs aiosignal frozenlist multidict propcache yarl
"""
_UTILITIES = """
    procguard msgspec zmq psutil click rich pygments markdown_it mdurl colorama tqdm filelock packaging jinja2
    markupsafe pydantic pydantic_core annotated_types typing_inspection typing_extensions attr attrs six
    importlib_metadata zipp exceptiongroup tomli *__mypyc
"""
SAFE_PACKAGES = tuple(f"{_PYTORCH}{_FRAMEWORKS}{_DATA}{_HTTP}{_UTILITIES}".split())


def package_patterns(names: str | Sequence[str]) -> tuple[str, ...]:
    """Validate the packages that a user adds, given as a list or separated by commas."""
    patterns = tuple(name.strip() for name in (names.split(",") if isinstance(names, str) else names))
    for pattern in patterns:
        if not re.fullmatch(r"[\w*]+", pattern):
            raise UsageError(
                f"{pattern!r} is not a valid package to preload. Use top-level import names, such as "
                "timm,my_lib, in which * matches any text"
            )
    return patterns
