"""The assumptions of a simulation, such as worker latency and failure rate, and their validation."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from math import inf
from pathlib import Path

from ripieno._shared.uri_detection import describe_uri
from ripieno.orchestrator.engine.worker_pools.latency_models import (
    Constant,
    LogNormal,
    Model,
    Pareto,
    ShiftedExponential,
    Uniform,
)
from ripieno.orchestrator.errors import BadInput
from ripieno.orchestrator.text_formatting import did_you_mean


class CannotSimulate(BadInput):
    """The requested simulation is not possible. `reason` says why and what to change."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


@dataclass(frozen=True, slots=True)
class Assumptions:
    """All inputs of a simulation other than the spec.

    Attributes:
        latency: Distribution of gradient times, such as "pareto:1.5"; "" if `trace` is given.
        trace: Folder of a finished run whose timings are used.
        step_seconds: Mean seconds per gradient; None measures it on this machine.
        aggregate_seconds: Seconds per optimizer step; None measures it, or means 0 if `step_seconds` is given.
        slow: Stragglers as "N:FACTOR"; "100:5" makes 100 workers 5 times slower.
        crash_every_hours: Mean time between failures of one worker; 0 for none.
        restart_seconds: Time until a crashed worker is back.
        price: Price per worker-hour, in any currency; 0 if unknown.
        target: Training loss to reach; None uses the final loss of the `full` quorum.
        compute: Compute real gradients instead of using the modeled loss curve.
        link_gbps: Gbit/s of each host's link, per direction. None makes the exchange free and excludes the next three.
        link_latency_seconds: One-way latency; None means 0.
        hosts: Number of hosts that the workers are spread over; None means one per worker.
        parameters: Number of exchanged parameters; None uses the task's model.
        control_seconds: Seconds per step for the engine's requests; None scales a benchmark to the number of workers.
    """

    latency: str = ""
    trace: Path | None = None
    step_seconds: float | None = None
    aggregate_seconds: float | None = None
    slow: str = ""
    crash_every_hours: float = 0.0
    restart_seconds: float = 60.0
    price: float = 0.0
    target: float | None = None
    compute: bool = False
    link_gbps: float | None = None
    link_latency_seconds: float | None = None
    hosts: int | None = None
    parameters: float | None = None
    control_seconds: float | None = None

    def __post_init__(self) -> None:
        """Validate the assumptions. Raises CannotSimulate."""
        if why := describe_uri(self.trace or ""):
            raise CannotSimulate(f"trace {why}.")
        if bool(self.latency) == (self.trace is not None):
            raise CannotSimulate(
                "give exactly one of --latency and --trace: "
                "--latency pareto:1.5 for a distribution, or --trace RUN for the timings of a finished run."
            )
        if self.latency:
            parse_latency(self.latency, 1.0)
        parse_slow(self.slow)
        if self.trace is not None and (self.step_seconds is not None or self.slow):
            raise CannotSimulate(
                "--step-seconds and --slow cannot be used with --trace, which takes its timings from a run. Use them "
                "only with --latency."
            )
        if self.trace is not None and self.link_gbps is not None:
            raise CannotSimulate("--trace already includes network time. Use --link-gbps only with --latency.")
        if self.trace is not None and self.control_seconds is not None:
            raise CannotSimulate(
                "--trace already includes the engine's time. Use --control-seconds only with --latency."
            )
        network = {"--link-latency": self.link_latency_seconds, "--hosts": self.hosts, "--parameters": self.parameters}
        for option, value in network.items():
            if value is not None and self.link_gbps is None:
                raise CannotSimulate(
                    f"{option} describes the network, but the network is simulated only if its speed is given. Add "
                    "--link-gbps."
                )
        positive = {
            "--step-seconds": self.step_seconds,
            "--target": self.target,
            "--link-gbps": self.link_gbps,
            "--hosts": self.hosts,
            "--parameters": self.parameters,
        }
        for option, value in positive.items():
            if value is not None and not 0 < value < inf:
                raise CannotSimulate(f"{option} is {value:g}, but must be above 0.")
        counts = {
            "--aggregate-seconds": self.aggregate_seconds or 0.0,
            "--control-seconds": self.control_seconds or 0.0,
            "--crash-every": self.crash_every_hours,
            "--restart": self.restart_seconds,
            "--price": self.price,
            "--link-latency": self.link_latency_seconds or 0.0,
        }
        for option, value in counts.items():
            if not 0 <= value < inf:
                raise CannotSimulate(f"{option} is {value:g}, but cannot be below 0.")


@dataclass(frozen=True, slots=True)
class LatencyDistribution:
    """A latency distribution: its parameter names, their allowed values, a validator and a factory."""

    parameters: tuple[str, ...]
    allowed: str
    fits: Callable[..., bool]
    make: Callable[..., Model]


DISTRIBUTIONS: Mapping[str, LatencyDistribution] = {
    "constant": LatencyDistribution((), "", lambda: True, lambda mean_s: Constant(mean_s)),
    "exponential": LatencyDistribution(
        ("SPREAD",),
        "SPREAD from 0 (constant) to 1",
        lambda spread: 0 <= spread <= 1,
        lambda mean_s, spread: ShiftedExponential(spread, mean_s),
    ),
    "pareto": LatencyDistribution(
        ("SHAPE",), "SHAPE above 1", lambda shape: 1 < shape < inf, lambda mean_s, shape: Pareto(shape, mean_s)
    ),
    "uniform": LatencyDistribution(
        ("LOW", "HIGH"),
        "0 < LOW <= HIGH, as multiples of the mean gradient time, such as uniform:0.5:1.5",
        lambda low, high: 0 < low <= high < inf,
        lambda mean_s, low, high: Uniform(low * mean_s, high * mean_s),
    ),
    "lognormal": LatencyDistribution(
        ("SIGMA",),
        "SIGMA from 0 to 5",
        lambda sigma: 0 <= sigma <= 5,
        lambda mean_s, sigma: LogNormal(sigma, mean_s),
    ),
}
"""Latency distributions by name, scaled to the mean gradient time."""


def parse_latency(text: str, mean_s: float) -> Model:
    """Parse a distribution such as "pareto:1.5", with mean `mean_s` > 0. Raises CannotSimulate."""
    name, *arguments = text.split(":")
    if name not in DISTRIBUTIONS:
        forms = ", ".join(":".join((known, *shape.parameters)) for known, shape in DISTRIBUTIONS.items())
        raise CannotSimulate(
            f"--latency: {name!r} is not a known distribution{did_you_mean(name, DISTRIBUTIONS)} Allowed: {forms}."
        )
    shape = DISTRIBUTIONS[name]
    form = ":".join((name, *shape.parameters))
    numbers = _parse_numbers(arguments)
    if numbers is None or len(numbers) != len(shape.parameters):
        raise CannotSimulate(f"--latency: {text!r} is not of the form {form}{shape.allowed and ', ' + shape.allowed}.")
    if not shape.fits(*numbers):
        raise CannotSimulate(f"--latency: {text!r} is out of range: {form} needs {shape.allowed}.")
    return shape.make(mean_s, *numbers)


def parse_slow(text: str) -> tuple[int, float]:
    """Parse "100:5" as (slow workers, slowdown factor); "" means none. Raises CannotSimulate."""
    if not text:
        return 0, 1.0
    numbers = _parse_numbers(text.split(":"))
    if numbers is None or len(numbers) != 2 or numbers[0] != int(numbers[0]) or numbers[0] < 1 or numbers[1] <= 0:
        raise CannotSimulate(
            f"--slow: {text!r} is not of the form N:FACTOR. For example, 100:5 makes 100 workers 5 times slower."
        )
    return int(numbers[0]), numbers[1]


def _parse_numbers(arguments: list[str]) -> list[float] | None:
    try:
        numbers = [float(number) for number in arguments]
    except ValueError:
        return None
    return numbers if all(abs(number) < inf for number in numbers) else None
