"""Runs that a script starts under a controller. Each is an entry of the queue, with this process as its engine."""

from __future__ import annotations

import json
import secrets
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from threading import RLock

from ripieno._shared.warning_kinds import Warn
from ripieno.cluster.launchers import ClusterError, read_cluster
from ripieno.cluster.runtime_environment import PRIVATE_RAY_ENV, set_variables
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import BadInput, NoPlace
from ripieno.orchestrator.federate.flower.client_resources import add_client_workers
from ripieno.orchestrator.records.stored_run_reader import RecordedRun, read_run
from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from ripieno.orchestrator.records.summary.run_outcome_types import Outcome
from ripieno.orchestrator.runs.client.controller_attachment import ControllerLink, active_link, call_patiently
from ripieno.orchestrator.runs.client.script_access import ScriptConnection, read_script_access
from ripieno.orchestrator.runs.from_python.script_call_identity import identify_call
from ripieno.orchestrator.runs.lifecycle.existing_run_detection import has_started
from ripieno.orchestrator.runs.lifecycle.start_and_resume import launch_run, resume_run
from ripieno.orchestrator.runs.location.choices import Location
from ripieno.orchestrator.runs.location.cluster_rules import get_ray_job
from ripieno.orchestrator.runs.location.entry_points import Call
from ripieno.orchestrator.runs.preflight.check_cluster_capacity import make_capacity_check
from ripieno.orchestrator.runs.preflight.locate_spec import locate_spec
from ripieno.orchestrator.runs.preflight.validate_spec import SpecInput, check, check_statically, read_source
from ripieno.orchestrator.runs.replay.restore_backup import restore_if_newer
from ripieno.orchestrator.runtime.environment.environment_activation import activate_environment
from ripieno.orchestrator.runtime.user_code.callback_api import Callback
from ripieno.orchestrator.runtime.workers.ray_prestart import Prestart
from ripieno.orchestrator.spec import Spec
from ripieno.protos import controller_pb2 as pb

ATTACH_PATIENCE_S = 600.0

_one_at_a_time = RLock()  # an engine's settings are variables of its process


def run_attached(
    spec_input: SpecInput, script_call: Call, location: Location, callbacks: Sequence[Callback]
) -> Outcome:
    """Start a run, or continue the one that the same call began before this script was restarted.

    Raises:
        Refused: The controller does not admit the run.
        RunFailed: The run was cancelled, or the controller ended it.
    """
    source = add_client_workers(read_source(spec_input), on_cluster=True)
    spec = check_statically(source)
    call = _Call(spec, identify_call(spec), location)
    entry = call.attach()
    files = _locate_run(spec, entry)

    def execute(prestart: Prestart) -> Outcome:
        if has_started(files):
            return resume_run(read_run(files.path), prestart, callbacks=callbacks)
        located, admitted = locate_spec(replace(script_call, controller_uri=entry.tracking_uri), source)
        admitted.warn()
        checked = check(located, (), make_capacity_check(prestart), prestart.begin, prestart)
        return launch_run(checked, prestart, name=entry.run, callbacks=callbacks)

    return call.execute(files.path, execute)


def resume_attached(run: RecordedRun, location: Location) -> Outcome:
    """Resume a stored run. Raises as `run_attached`."""
    folder = run.files.path.resolve()
    call = _Call(run.spec, f"{folder} {run.spec.resources.model_dump_json()}", location)
    return call.execute(folder, lambda prestart: resume_run(read_run(folder)._replace(spec=run.spec), prestart))


def _locate_run(spec: Spec, entry: pb.AttachResponse) -> RunFolder:
    """Return the folder of the entry's earlier run if this node can reach or restore it, or else a new folder."""
    files = RunFolder(Path(spec.state).resolve() / entry.run)
    if not entry.earlier_folder:
        return files
    if has_started(earlier := RunFolder(Path(entry.earlier_folder))):
        files = earlier
    if spec.storage:
        activate_environment(spec, files.state)  # it may have the credentials
        restore_if_newer(spec.model_copy(update={"state": str(files.state)}), entry.run, Path.cwd())
    if has_started(files):
        Warn.RECOVERED.emit("run_continued", run=entry.run, folder=entry.earlier_folder)
    else:
        Warn.RECOVERED.emit("run_not_continued", run=entry.run, folder=entry.earlier_folder)
    return files


class _Call:
    """One call of `ripieno.run` or `ripieno.resume`."""

    def __init__(self, spec: Spec, key: str, location: Location) -> None:
        if active_link.get() is not None:
            raise BadInput("a callback cannot start a run under a controller. Start it after the first run returns.")
        self._spec = spec
        address = location.cluster.value
        assert address is not None
        assert location.controller.value is not None
        self._address = address
        data = spec.model_dump(mode="json", exclude_unset=True, exclude={"search": {"enqueue", "known"}})
        self._request = pb.AttachRequest(spec=json.dumps(data).encode(), key=key, session=secrets.token_hex(8))
        script = read_script_access()
        self._variables = {PRIVATE_RAY_ENV: "1"} if script and script.has_private_ray else {}
        if script is not None:
            self._connection = ScriptConnection(Path(script.file), script.access)
            return
        self._connection = ScriptConnection(Path(location.controller.value).absolute())
        self._request.job = get_ray_job()
        try:
            self._request.node_ids.extend(node.id for node in read_cluster(address).nodes)
        except ClusterError as error:
            raise NoPlace(str(error)) from error

    def attach(self) -> pb.AttachResponse:
        """Return the run's entry. It is queued only once `execute` has named its folder."""
        return call_patiently(lambda: self._connection.attach(self._request), ATTACH_PATIENCE_S)

    def execute(self, folder: Path, execute: Callable[[Prestart], Outcome]) -> Outcome:
        """Queue the run, and call `execute` whenever it is the run's turn, until the run ends."""
        self._request.folder = str(folder)
        before = load_outcome(folder)
        needs_workers = not self._spec.of_files and (before is None or before.outcome != "done")
        with _one_at_a_time, set_variables(self._variables):
            link = ControllerLink(self._connection, self._request.session, self.attach(), self._spec)
            with link.activate(), Prestart(self._address) as prestart:
                outcome = _execute_in_turns(link, lambda: execute(prestart)) if needs_workers else execute(prestart)
                if outcome.outcome != "done":
                    link.failure = outcome.reason or f"the run was {outcome.outcome}"
                return outcome


def _execute_in_turns(link: ControllerLink, execute: Callable[[], Outcome]) -> Outcome:
    while True:
        link.wait_for_turn()
        try:
            outcome = execute()
        except NoPlace:
            if not link.was_stopped:
                raise
        else:
            if outcome.outcome != "interrupted" or not link.was_stopped:
                return outcome
