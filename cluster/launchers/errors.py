"""Errors that prevent members from starting.

ClusterError
├── NoCluster         no cluster responds at the address
├── StartFailed       a private Ray instance failed to start
├── TokenRefused      the cluster rejects the authentication token
├── VersionUnsupported  Ray is too old, or differs from the cluster's
├── ImageUnusable     the run's image cannot be used
├── ImageNotAllowed   a confined run may not use its image
├── EngineUnreachable a node cannot connect to the engine
├── CannotFit         the cluster is too small
└── ClusterBusy       the resources are in use
"""

from __future__ import annotations


class ClusterError(Exception):
    """Base class. Subclasses pass every field to `super().__init__` so that they can be pickled."""


class NoCluster(ClusterError):
    """No Ray cluster responds at the address."""

    def __init__(self, address: str, problem: str) -> None:
        super().__init__(address, problem)
        self.address, self.problem = address, problem

    def __str__(self) -> str:
        return (
            f"no Ray cluster at {self.address!r}: {self.problem}. Use the host:port that `ray start --head` printed, "
            "or unset RAY_ADDRESS to run on this machine."
        )


class StartFailed(ClusterError):
    """Ray failed to start on this machine."""

    def __init__(self, problem: str) -> None:
        super().__init__(problem)
        self.problem = problem

    def __str__(self) -> str:
        return f"Ray did not start on this machine: {self.problem}. If the machine is overloaded, try again later."


class GpuSelectionIgnored(ClusterError):
    """Ray would not follow the variable that selects this machine's GPUs. The argument is the whole message."""


class TokenRefused(ClusterError):
    """A Ray cluster rejected this process's authentication token."""

    def __init__(self, address: str, problem: str) -> None:
        super().__init__(address, problem)
        self.address, self.problem = address, problem

    def __str__(self) -> str:
        return (
            f"authentication with the Ray cluster at {self.address!r} failed: {self.problem}. The head, nodes and "
            "drivers need RAY_AUTH_MODE=token and the same token. Set RAY_AUTH_TOKEN_PATH to the token file, or put "
            "the token in ~/.ray/auth_token."
        )


class VersionUnsupported(ClusterError):
    """Ray is too old, or this process and the cluster have different versions. The argument says which."""

    def __str__(self) -> str:
        return f"{self.args[0]}. Use one supported version of Ray, and one of Python, here and on every node."


class ImageUnusable(ClusterError):
    """Members cannot start in the run's image. The arguments are the image and the reason."""

    def __str__(self) -> str:
        return (
            f"environment.image {self.args[0]} cannot be used: {self.args[1]}. Set RAY_ADDRESS to a Ray cluster whose "
            "nodes have Podman, or use environment.packages."
        )


class ImageNotAllowed(ClusterError):
    """The operator has not listed the image of a confined run, which is the argument."""

    def __str__(self) -> str:
        return (
            f"environment.image {self.args[0]} is not allowed, because the Ray in an image gets the cluster's token. "
            "Use environment.packages, or ask an operator to list the image under isolation.images in the policy."
        )


class EngineUnreachable(ClusterError):
    """A node cannot connect to the engine. The arguments are the node's name, the engine's address and the reason."""

    def __str__(self) -> str:
        node, address, problem = self.args
        return (
            f"the node {node} cannot connect to the run's engine (its main process) at {address}: {problem}. Allow "
            "TCP connections from the nodes to any port of the engine's machine, or start the run on the cluster "
            "with `ray job submit`."
        )


class CannotFit(ClusterError):
    """A run needs more resources at once than the cluster has."""

    def __init__(self, needed: str, available: str) -> None:
        super().__init__(needed, available)
        self.needed, self.available = needed, available

    def __str__(self) -> str:
        return (
            f"this run needs {self.needed} at once, but {self.available}. Use fewer workers, change "
            "resources.per_worker, or write workers: {min: N, max: M} to start with only N workers. "
            "`ray status` lists the nodes."
        )


class ClusterBusy(ClusterError):
    """The required resources did not become free in time."""

    def __init__(self, needed: str, waited_s: float, cause: str = "other jobs are using them") -> None:
        super().__init__(needed, waited_s, cause)
        self.needed, self.waited_s, self.cause = needed, waited_s, cause

    def __str__(self) -> str:
        return (
            f"the {self.needed} that this run needs did not become free within {self.waited_s:.0f} s: {self.cause}. "
            "Wait for capacity, or raise schedule.max_wait_h. `ray status` lists the nodes."
        )
