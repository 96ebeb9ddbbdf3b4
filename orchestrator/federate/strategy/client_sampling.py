"""Sampling of simulated clients: uniform, Poisson or weighted by size, subject to availability."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from random import Random

from msgspec import Struct

SAMPLES = "samples."
"""Prefix of the metric that holds a client's number of samples."""


@dataclass(frozen=True, slots=True)
class ClientSampling:
    """Settings of client sampling and availability.

    Attributes:
        by_samples: Sample clients in proportion to their size.
        part: Probability with which each client joins independently (Poisson sampling). None samples a fixed number.
        day: Repeating cycle of the fraction of clients available per round, each in (0, 1]. Each client has its own
            phase. Empty means always available.
        trace: By client, inclusive ranges of rounds (from 1) in which it is available. Unlisted clients always are.
        dropout: Probability in [0, 1) that a sampled client does not respond.
        speeds: Positive client speeds, repeated cyclically, which decide who finishes first. Empty means equal speeds.
    """

    by_samples: bool = False
    part: float | None = None
    day: Sequence[float] = ()
    trace: Mapping[str, Sequence[Sequence[int]]] = field(default_factory=dict)
    dropout: float = 0.0
    speeds: Sequence[float] = ()

    @property
    def needs_sizes(self) -> bool:
        """True if sampling needs the clients' sizes."""
        return self.by_samples or bool(self.speeds)

    def has_left(self, client: str, round_: int) -> bool:
        """Return True if the trace makes the client unavailable from this round on."""
        return client in self.trace and all(last < round_ for _, last in self.trace[client])

    def is_available_in(self, client: int, round_: int) -> bool:
        """Return True if the client is available in this round, counted from 1."""
        if (spans := self.trace.get(str(client))) is not None and not any(
            first <= round_ <= last for first, last in spans
        ):
            return False
        if not self.day:
            return True
        hour = (Random(f"hours of client {client}").random() + round_ / len(self.day)) % 1
        return hour < self.day[(round_ - 1) % len(self.day)]

    def iter_rounds(self, round_: int) -> Iterator[int]:
        """Yield enough rounds to find any client that ever becomes available.

        That is one cycle from `round_`, and one from each later range of the trace.
        """
        day = max(1, len(self.day))
        yield from range(round_, round_ + day)
        for start in sorted({first for spans in self.trace.values() for first, _ in spans if first > round_}):
            yield from range(start, start + day)


class ClientPopulation(Struct):
    """The simulated clients to sample from.

    Attributes:
        population: Number of clients, numbered from 0.
        unusable: Numbers of unusable clients, as strings.
        sizes: Samples per client, if sampling needs them.
    """

    population: int
    unusable: Collection[str] = ()
    sizes: Sequence[float] = ()


def sample_next_available(
    draw: ClientSampling, population: ClientPopulation, count: int, round_: int, random: Random
) -> Mapping[str, float]:
    """Like `sample_clients`, but skip ahead to the next round with an available client. Return {} if there is none."""
    return next(
        filter(None, (sample_clients(draw, population, count, later, random) for later in draw.iter_rounds(round_))), {}
    )


def sample_clients(
    draw: ClientSampling, population: ClientPopulation, count: int, round_: int, random: Random
) -> Mapping[str, float]:
    """Sample up to `count` clients, and at least one if any is available.

    Returns:
        The clients, each with a factor that is inversely proportional to its inclusion probability.
    Cost: O(wanted) if about half of the clients or more are available. Otherwise, and for weighted or Poisson sampling,
        O(clients) time and no memory for unsampled clients.
    """

    def fit(client: int) -> bool:
        return str(client) not in population.unusable and draw.is_available_in(client, round_)

    factors: dict[int, float] = {}
    if draw.part is not None:
        found = [client for client in range(population.population) if random.random() < draw.part and fit(client)]
        found = found or _sample_uniformly(population, 1, fit, random)
    elif draw.by_samples:
        nonempty = (client for client in range(population.population) if population.sizes[client] and fit(client))
        factors = _sample_by_size({client: int(population.sizes[client]) for client in nonempty}, count, random)
        found = random.sample([*factors], len(factors))
    else:
        found = _sample_uniformly(population, count, fit, random)
    responding = [client for client in found if not draw.dropout or random.random() >= draw.dropout]
    return {str(client): factors.get(client, 1.0) for client in responding or found[:1]}


def _sample_by_size(sizes: Mapping[int, int], count: int, random: Random) -> dict[int, float]:
    """Sample `count` different clients, each with probability min(1, c·size). Return the inverse probabilities.

    Source: Madow 1949, On the theory of systematic sampling, II.
    """
    rest, total, chosen = sorted(sizes, key=sizes.__getitem__), sum(sizes.values()), dict[int, float]()
    while rest and count * sizes[rest[-1]] >= total:
        chosen[rest[-1]] = 1.0
        count, total = count - 1, total - sizes[rest.pop()]
    random.shuffle(rest)
    position = random.randrange(total or 1)
    for client in rest:
        passed, position = divmod(position + count * sizes[client], total)
        if passed:
            chosen[client] = total / (count * sizes[client])
    return chosen


def select_fastest(
    draw: ClientSampling,
    population: ClientPopulation,
    clients: Sequence[str],
    needed: int,
    awaited: Collection[str] = (),
) -> Sequence[str]:
    """Return the `awaited` clients, filled up to `needed` with those that would finish first, in their original order.

    The others would miss the quorum, so they need not train.
    """
    if not draw.speeds:
        return clients
    durations = {name: population.sizes[int(name)] / draw.speeds[int(name) % len(draw.speeds)] for name in clients}
    first = set(sorted(clients, key=lambda name: (name not in awaited, durations[name]))[:needed])
    return [name for name in clients if name in first or name in awaited]


def _sample_uniformly(
    population: ClientPopulation, count: int, fit: Callable[[int], bool], random: Random
) -> list[int]:
    """Sample up to `count` clients uniformly from those that satisfy `fit`."""
    found: list[int] = []
    for draws in (count + len(population.unusable), 4 * count + len(population.unusable), population.population):
        found = [
            client
            for client in random.sample(range(population.population), min(draws, population.population))
            if fit(client)
        ]
        if len(found) >= count:
            break
    return found[:count]
