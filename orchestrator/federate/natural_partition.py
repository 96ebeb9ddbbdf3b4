"""The clients of a natural partition: their number and names, as preflight checks read them from the data."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

from ripieno.orchestrator.federate.strategy.settings_and_metrics import LAMBDA, MAX_LISTED_CLIENTS
from ripieno.orchestrator.spec.federate_section import Federate
from ripieno.orchestrator.spec.top_level_schema import Spec
from ripieno.orchestrator.spec.validation_errors import Keys, Violation, reject
from ripieno.orchestrator.tracking.name_sanitizing import sanitize_name
from ripieno.trainers.tasks.dataset_splits import Split

if TYPE_CHECKING:
    from ripieno.trainers import Context

CLIENTS: Keys = ("federate", "clients")
PARTITION: Keys = ("federate", "partition")
NAMES: Keys = (*PARTITION, "natural", "names")
MAX_CLIENTS = 1_000_000


def choose_clients(spec: Spec, context: Context) -> Iterator[Violation]:
    """Yield, as fallbacks, the number and the names of a natural partition's clients."""
    federate = spec.federate
    if federate is None or federate.has_real_sites or (natural := federate.partition.natural) is None:
        return
    try:
        names = _read_names(context, natural.by)
    except Exception, SystemExit:  # `check_clients` reports it
        return
    if federate.awaits_client_count and 0 < len(names) <= MAX_CLIENTS:
        yield Violation((CLIENTS,), "", fallback=len(names))
    is_searched = spec.search and any(name.startswith("federate.partition") for name in spec.search.space)
    if natural.by and not natural.names and not is_searched and 0 < len(names) <= MAX_LISTED_CLIENTS:
        yield Violation((NAMES,), "", fallback=names)


def check_clients(context: Context, federate: Federate) -> Iterator[Violation]:
    """Check that the training data has the clients of the spec."""
    from ripieno.trainers.dry_run import describe_user_error
    from ripieno.trainers.errors import ClientIdsMissing

    fix = "Fix the dataset, or change federate.partition."
    try:
        names = _read_names(context, federate.partition.options.by)
    except ClientIdsMissing as error:
        why = f"is `natural`, which splits the data by each sample's client ID, but {error.problem}. {fix}"
        yield reject(PARTITION, why, ("task",))
        return
    except Exception as error:  # the user's dataset may raise anything
        why = f"needs each sample's client ID, but reading the IDs raises {describe_user_error(error)}. {fix}"
        yield reject(PARTITION, why, ("task",))
        return
    if not 0 < len(names) <= MAX_CLIENTS:
        yield reject(PARTITION, f"gives {len(names):,} clients, but must give 1 to {MAX_CLIENTS:,}. {fix}", ("task",))
    elif len(names) != federate.population:
        why = f"is {federate.population}, but the training data has {len(names):,} clients. Use clients: {len(names)}."
        yield reject(CLIENTS, why, PARTITION, ("task",))
    elif (given := federate.partition.options.names) and given != names:
        yield reject(NAMES, f"is {given!s:.200}, but the training data has {names!s:.200}. Remove the key.", ("task",))


def _read_names(context: Context, by: str) -> Sequence[str]:
    from ripieno.trainers.data.client_partition import read_clients

    return read_clients(context.dataset(Split.TRAIN), by, context.task._read_class)[0]


def label_clients(federate: Federate | None) -> dict[str, str]:
    """Return the label in results of each client number that has one.

    It is the client's name. If MLflow would store two names as one, every label starts with the number.
    """
    names = federate.partition.natural.names if federate and federate.partition.natural else ()
    are_distinct = len({sanitize_name(LAMBDA + name) for name in names}) == len(names)
    return {str(number): name if are_distinct else f"{number} {name}" for number, name in enumerate(names)}
