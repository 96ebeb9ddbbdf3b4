"""A resume converts an earlier release's tensors, order of samples and spent privacy, or it refuses the run.

`record_layouts.py` has recorded these runs.
"""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path
from typing import Any

import pytest
import torch
from structlog.testing import capture_logs

from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.records import Record
from ripieno.orchestrator.errors import BadInput, UnsupportedRelease
from ripieno.orchestrator.federate.repeated_rounds import charge_repeated_rounds
from ripieno.orchestrator.records.stored_run_reader import read_run
from ripieno.orchestrator.records.stored_snapshots import read_points
from ripieno.orchestrator.runs.lifecycle.run_lifecycle import resume
from ripieno.orchestrator.runs.replay.journal_replay import restore
from ripieno.orchestrator.runs.state_machine_factory import build_core
from ripieno.orchestrator.spec import Spec
from ripieno.trainers.training.privacy_accounting import compute_epsilon
from ripieno.trainers.weights.model_description import read_description, read_privacy_record
from tests.compat.resumed_work import Execution, StoredSnapshot, require_continuation
from tests.compat.stored_releases import EIGHTH, FOURTH, SECOND, THIRD, Unpack
from tests.support.digits_runs import StopAfter, make_virtual_opener

ROUNDS = 8


def unpack_killed(unpack: Unpack, release: str, name: str) -> StoredSnapshot:
    return StoredSnapshot.read(unpack(release, f"{name}-killed", archive="layouts") / f"{name}-killed")


def finish(folder: Path) -> dict[str, Any]:
    """Resume a run to its end, and return its log by event."""
    with capture_logs() as logs:
        outcome = resume(folder, open_pool=make_virtual_opener())
    assert outcome.outcome == "done", outcome.reason
    return {entry["event"]: entry for entry in logs}


def select(executed: list[Execution], kind: str) -> list[Execution]:
    return sorted((one for one in executed if one.work.kind == kind), key=lambda one: one.work.id)


def test_a_server_keeps_the_states_of_its_optimizer_and_of_scaffold(unpack: Unpack, executed: list[Execution]) -> None:
    snapshot = unpack_killed(unpack, SECOND, "scaffold")
    finish(snapshot.folder)
    require_continuation(snapshot, executed)
    first, second, *_, last = (one.inputs for one in select(executed, "combine"))
    assert second["server"].keys() == {"parameters"}
    assert second["server"].keys() | second["step_state"].keys() == first["server"].keys()
    assert last["step_state"]["state.0.step"] == ROUNDS - 1
    updates = select(executed, "local_update")
    assert {*snapshot.strategy["memory"].values()} <= {one.work.inputs.get("client") for one in updates}


def test_clients_keep_their_personal_parameters_and_gain_buffers(unpack: Unpack, executed: list[Execution]) -> None:
    snapshot = unpack_killed(unpack, THIRD, "personal")
    finish(snapshot.folder)
    require_continuation(snapshot, executed)
    given = {
        one.work.inputs["own"]: one.inputs["own"] for one in select(executed, "local_update") if "own" in one.inputs
    }
    assert given.keys() & snapshot.tensors.keys()
    assert given.keys() - snapshot.tensors.keys()
    assert all(("buffer.1.running_mean" in own) != (ref in snapshot.tensors) for ref, own in given.items())


@pytest.mark.parametrize("name", ["classes", "frozen-body"])
def test_a_trained_head_keeps_the_order_of_its_classes(unpack: Unpack, executed: list[Execution], name: str) -> None:
    snapshot = unpack_killed(unpack, THIRD, name)
    finish(snapshot.folder)
    require_continuation(snapshot, executed)
    assert read_description(snapshot.folder / "model.safetensors").interface.classes == ["bad", "fair", "good"]


def test_a_supernet_keeps_its_attention(unpack: Unpack, executed: list[Execution]) -> None:
    snapshot = unpack_killed(unpack, FOURTH, "attention")
    assert "weights_sliced_by_block" in finish(snapshot.folder)
    require_continuation(snapshot, executed)
    first, stored = select(executed, "aggregate")[0].work.inputs, snapshot.strategy[1]
    assert (first["weights"], first["optimizer"]) == (stored["weights"], stored["optimizer"])


def test_shared_attention_is_divided_into_query_key_and_value(unpack: Unpack, executed: list[Execution]) -> None:
    snapshot = unpack_killed(unpack, FOURTH, "attention-short")
    assert "weights_sliced_by_block" in finish(snapshot.folder)
    before, after = (
        {key.split()[0]: tensor for key, tensor in shared.items()}
        for shared in (
            snapshot.tensors[snapshot.strategy[0]["shared"]],
            select(executed, "candidate")[0].inputs["shared"],
        )
    )
    for name in ("attention.in_proj_weight", "attention.in_proj_bias"):
        before[name] = torch.stack(before[name].chunk(3))
    torch.testing.assert_close(after, before, rtol=0, atol=0)


@pytest.mark.parametrize(("release", "name"), [(THIRD, "frozen-head"), (FOURTH, "groups")])
def test_a_run_whose_tensors_cannot_be_converted_is_left_to_its_release(
    unpack: Unpack, executed: list[Execution], release: str, name: str
) -> None:
    folder = unpack_killed(unpack, release, name).folder

    def read_files() -> dict[Path, bytes]:
        return {file: file.read_bytes() for part in ("snapshots", "values") for file in (folder / part).iterdir()}

    files, records = read_files(), [*read_run(folder).journal.records()]
    with pytest.raises(UnsupportedRelease):
        resume(folder, open_pool=make_virtual_opener())
    assert (read_files(), [*read_run(folder).journal.records()], executed) == (files, records, [])


@pytest.mark.slow
def test_an_epoch_of_many_samples_begins_again(unpack: Unpack, executed: list[Execution]) -> None:
    snapshot = unpack_killed(unpack, THIRD, "large")
    blocks = snapshot.strategy["blocks"]
    restart = finish(snapshot.folder)["epoch_restarted"]
    assert (restart["epoch"] - 1, restart["batches"]) == divmod(blocks["used"], blocks["per_epoch"])
    gradients: list[Any] = [one.work.params for one in select(executed, "gradient")]
    used = sorted((params["epoch"], params["block"]) for params in gradients)
    assert used == [(epoch, block) for epoch in (1, 2) for block in range(blocks["per_epoch"])]
    assert select(executed, "aggregate")[0].work.inputs["optimizer"] == snapshot.strategy["optimizer"]


def list_results(records: Iterable[Record]) -> list[Result]:
    batches = (record for record in records if isinstance(record, EventBatch))
    return [event for batch in batches for event in batch.events if isinstance(event, Result)]


def count_rounds(folder: Path) -> int:
    """Return the number of aggregations in the journal."""
    return sum("counted" in result.metrics for result in list_results(read_run(folder).journal.records()))


def read_spent(folder: Path, level: str) -> int:
    """Return how often the model's record says that noise was drawn for a client or a sample."""
    (event,) = getattr(read_privacy_record([folder / "model.safetensors"]), level).values()
    return event.times


@pytest.mark.parametrize("stops", [False, True])
@pytest.mark.parametrize(("level", "per_round"), [("clients", 1), ("samples", 2)])
@pytest.mark.parametrize("release", [THIRD, EIGHTH])
def test_all_private_rounds_count(
    unpack: Unpack, executed: list[Execution], release: str, level: str, per_round: int, stops: bool
) -> None:
    snapshot = unpack_killed(unpack, release, f"private-{level}")
    before = count_rounds(snapshot.folder)
    assert before > snapshot.strategy["versions"]["number"]
    if stops:
        stop = StopAfter(3)
        resume(snapshot.folder, open_pool=make_virtual_opener(), observers=[stop], stop=stop)
    finish(snapshot.folder)
    after = count_rounds(snapshot.folder)
    repeated = 0 if release == EIGHTH else before - snapshot.strategy["versions"]["number"]  # its journal replays
    unfinished = bool(repeated) and level == "samples"  # the server has seen some updates of the next round
    assert after == ROUNDS + repeated
    assert read_spent(snapshot.folder, level) == (after + unfinished) * per_round


@pytest.mark.parametrize(("level", "key"), [("clients", "privacy"), ("samples", "local")])
def test_repeated_rounds_may_not_exceed_a_privacy_budget(unpack: Unpack, level: str, key: str) -> None:
    run = read_run(unpack_killed(unpack, THIRD, f"private-{level}").folder)
    point, federate = next(read_points(run)), run.spec.federate
    assert federate is not None
    part, times = (federate.part, ROUNDS) if level == "clients" else federate.steps(40)
    data = run.spec.model_dump(mode="json")
    privacy = data["federate"][key].get("privacy", data["federate"][key])
    privacy["epsilon"] = 1.01 * compute_epsilon(part, times, privacy["noise_multiplier"], privacy["delta"])
    spec = Spec.model_validate(data)

    def charge(results: list[Result]) -> None:
        core = build_core(spec)
        restore(core, [], point, run.started.code)
        charge_repeated_rounds(spec, core, results, "its release")

    charge([])
    with pytest.raises(BadInput):
        charge(list_results(run.journal.records(point.since)))
