"""The connection of a trial's process to the search's Ray cluster, and pickles of the script's Ray objects.

A trial connects as a driver of its own, when it first uses Ray. Until then, its process can be forked.
"""

from __future__ import annotations

import json
import os
import pickle
import sys
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import wraps
from typing import Any

from ripieno._shared.warning_kinds import Warn

JOB_VARIABLE = "RIPIENO_SEARCH_JOB"
"""The cluster and the Ray job of the search's engine."""

KEEP_LOOPBACK = {"RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER": "0"}
"""Without it, `ray.init` replaces a loopback address by the host's, at which a private instance does not listen."""

RAY_TYPES = (("ray", "ObjectRef"), ("ray.actor", "ActorHandle"), ("ray.data", "Dataset"))
DRIVER_OPTIONS = ("runtime_env", "namespace", "log_to_driver", "logging_level", "configure_logging", "job_config")
EXPIRED = (
    "the objective uses Ray objects of a script that has ended. Continue the search from a script that creates them "
    "again, such as with Tuner.restore(path, trainable, param_space)"
)

_NO_OBJECT = b"expired Ray object"
_is_trial_process = False


@dataclass(frozen=True)
class ExpiredRayObject:
    """Stands for a reference, actor or dataset of an earlier script in the stored results of its search."""

    job: str

    def __reduce__(self) -> tuple[Any, ...]:
        return load_ray_object, ({JOB_VARIABLE: self.job}, _NO_OBJECT)


def describe_connection() -> dict[str, str]:
    """Return the variables with which a process joins this one's cluster; none if this one is not connected."""
    ray = sys.modules.get("ray")
    if ray is None or not ray.is_initialized():
        return {}
    context = ray.get_runtime_context()
    is_loopback = context.gcs_address.startswith(("127.0.0.1:", "[::1]:"))
    return {
        JOB_VARIABLE: f"{context.gcs_address} {context.get_node_id()} {context.get_job_id()}",
        **{name: os.environ[name] for name in ("RAY_AUTH_MODE",) if name in os.environ},
        **(KEEP_LOOPBACK if is_loopback else {}),
        "RAY_ADDRESS": context.gcs_address,
        "RAY_NAMESPACE": context.namespace,
        "RAY_JOB_CONFIG_JSON_ENV_VAR": json.dumps({"runtime_env": dict(context.runtime_env), "metadata": {}}),
    }


def enter_trial_process() -> None:
    """Let this process connect to Ray when it unpickles one of the script's objects."""
    global _is_trial_process
    _is_trial_process = True
    if "ray" in sys.modules:  # by the fork server, perhaps before the cluster required a token
        from ripieno.cluster.launchers.ray_queries import reload_ray_settings

        reload_ray_settings()


def redirect_ray_init() -> None:
    """Make a trial's `ray.init` join the search's cluster even if its arguments describe a new one."""
    ray = sys.modules.get("ray")
    if ray is None or not _is_trial_process or JOB_VARIABLE not in os.environ:
        return
    init = ray.init

    @wraps(init)
    def join(address: str | None = None, **options: Any) -> Any:
        if address not in (None, "auto", "local"):
            return init(address, **options)
        if unused := sorted(options.keys() - {*DRIVER_OPTIONS, "ignore_reinit_error"}):
            Warn.UNUSED.issue(
                f"a trial uses the search's cluster, so ray.init ignores {', '.join(unused)}", stacklevel=2
            )
        kept = {name: value for name, value in options.items() if name in DRIVER_OPTIONS}
        return init(os.environ["RAY_ADDRESS"], ignore_reinit_error=True, **kept)

    vars(ray)["init"] = join


def list_ray_types() -> tuple[type, ...]:
    """Return the imported classes whose objects belong to a cluster."""
    found = (getattr(sys.modules.get(module), name, None) for module, name in RAY_TYPES)
    return tuple(filter(None, found))


def reduce_ray_object(value: Any) -> tuple[Callable[..., Any], tuple[Any, ...]]:
    """Pickle an object by Ray's own rules, which keep it alive for as long as this process."""
    from ray import cloudpickle

    return load_ray_object, (describe_connection(), cloudpickle.dumps(value))


def load_ray_object(connection: Mapping[str, str], data: bytes) -> Any:
    """Unpickle the result of `reduce_ray_object`. Raises RuntimeError in a trial if the object's script has ended."""
    job = connection.get(JOB_VARIABLE, "")
    if not _is_trial_process:
        return pickle.loads(data) if describe_connection().get(JOB_VARIABLE) == job else ExpiredRayObject(job)
    if data == _NO_OBJECT or os.environ.get(JOB_VARIABLE, job) != job:
        raise RuntimeError(EXPIRED)
    import ray

    if not ray.is_initialized():
        os.environ.update(connection)
        ray.init(logging_level="warning")
    return pickle.loads(data)


def has_ray_objects(pickled: bytes) -> bool:
    return load_ray_object.__name__.encode() in pickled


def has_expired_objects(pickled: bytes) -> bool:
    """Return True if a pickle has Ray objects, and they are not this script's."""
    job = describe_connection().get(JOB_VARIABLE)
    return has_ray_objects(pickled) and (job is None or job.encode() not in pickled or _NO_OBJECT in pickled)
