"""The environment variables of a host that a confined run gets."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from fnmatch import fnmatchcase

from ripieno.cluster.secret_names import is_secret
from ripieno.cluster.text_sanitizing import redact

NEVER_PASSED = ("RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH", "RAY_REDIS_PASSWORD", "RIPIENO_ACCESS", "RIPIENO_DATABASE")
"""Whoever has one of these is not confined."""

_PASSED = re.compile(
    r"PATH|HOME|TMPDIR|LANG|LANGUAGE|LC_\w+|TZ|TERM|USER|LOGNAME|SHELL|HOSTNAME|LD_LIBRARY_PATH|LD_PRELOAD|PYTHON\w+"
    r"|(CUDA|CUBLAS|NVIDIA|NCCL|GLOO|TORCH|PYTORCH|HIP|HSA|ROCM|ROCR|FI|UCX|DS|OMP|MKL|OPENBLAS|MALLOC|GRPC)_\w+"
    r"|(CUDNN|CUFILE|CUTLASS|NVSHMEM|NVTE|TRITON|TORCHDYNAMO|MIOPEN|RCCL|OFI_NCCL|RDMAV|IBV|MLX5)_\w+"
    r"|(?i:(http|https|all|no)_proxy)|\w+_CA_BUNDLE|PIP_\w+|HF_ENDPOINT|HF_HUB_\w+|MLFLOW_\w+|AWS_EC2_METADATA_DISABLED"
    r"|RAY_[a-z]\w+|RAY_USAGE_STATS_ENABLED|RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER|TORCHINDUCTOR_\w+|FASHION_MNIST"
    r"|DO_NOT_TRACK|\w+_(OFFLINE|TELEMETRY_ENABLED)|WANDB_MODE|OTEL_\w+_(ENDPOINT|PROTOCOL)"
    r"|AWS_((DEFAULT_)?REGION|ENDPOINT_URL\w*)"
)
_ALWAYS_PASSED = re.compile(
    r"SSL_CERT_(FILE|DIR)|RAY_USE_TLS|RAY_TLS_\w+|RIPIENO_(SHARED_DIR|SCHEDULER_PID|RAY_NODE_ID|RAY_CLUSTER)"
    r"|CUDA_MPS_PIPE_DIRECTORY"
)
_FOLDER_NAMES = re.compile(r"\w+_DIR(S|ECTORY)?|TORCH_HOME|TRITON_HOME|PYTHONUSERBASE")

_READ_PATHS = re.compile(
    r"PATH|LD_LIBRARY_PATH|LD_PRELOAD|CUDA_HOME|SSL_CERT_\w+|\w+_CA_BUNDLE|PIP_CERT|RAY_TLS_\w+|FASHION_MNIST"
)
_CREDENTIALS = re.compile(r"TOKEN|SECRET|CREDENTIAL|PASSWORD|PASSFILE|KUBECONFIG|NETRC|RIPIENO_ACCESS")


def select_variables(variables: Mapping[str, str], listed: Sequence[str] = ()) -> dict[str, str]:
    """Return the variables of the system and its libraries that hold no credential, and those that match `listed`."""

    def is_passed(name: str, value: str) -> bool:
        if name in NEVER_PASSED:
            return False
        if _ALWAYS_PASSED.fullmatch(name) or any(fnmatchcase(name, pattern) for pattern in listed):
            return True
        is_known = _PASSED.fullmatch(name) and not _is_own_folder(name, value) and not _CREDENTIALS.search(name)
        return bool(is_known) and not is_secret(name, value) and redact(value) == value

    return {name: value for name, value in variables.items() if is_passed(name, value)}


def _is_own_folder(name: str, value: str) -> bool:
    """Return whether a variable names a library's folder, which the run could not write to.

    Without the variable, the folder is below the run's HOME. A cache's other settings, such as its size, are no paths.
    """
    return bool(_FOLDER_NAMES.fullmatch(name)) or ("CACHE" in name and "/" in value)


def list_program_paths(variables: Mapping[str, str]) -> Iterator[str]:
    """Yield the programs, libraries and certificates that variables name."""
    for name in filter(_READ_PATHS.fullmatch, variables):
        yield from variables[name].split(":")


def list_credential_files(variables: Mapping[str, str], listed: Sequence[str]) -> list[str]:
    """Return the files with credentials that the withheld variables name."""
    withheld = variables.keys() - select_variables(variables, listed).keys()
    return [variables[name] for name in sorted(withheld) if _CREDENTIALS.search(name) and variables[name][:1] == "/"]
