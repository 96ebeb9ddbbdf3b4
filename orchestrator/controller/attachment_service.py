"""The RPCs of attached runs, whose engine is the process of a submitted script or of a Ray job."""

# ruff: noqa: N802 (gRPC method names)
from __future__ import annotations

import json
import re
import time
from contextlib import suppress
from hashlib import sha256

from msgspec import structs

from ripieno.cluster.launchers import ResourceRequest
from ripieno.cluster.launchers.node_grant import Grant, encode_grant
from ripieno.cluster.text_sanitizing import sanitize_text
from ripieno.orchestrator.controller.admission_control import parse_submitted_spec
from ripieno.orchestrator.controller.attached_runs import SILENT
from ripieno.orchestrator.controller.auth import Caller, Role
from ripieno.orchestrator.controller.engine_processes import name_owner
from ripieno.orchestrator.controller.node_table import load_nodes
from ripieno.orchestrator.controller.resource_request import RunResources
from ripieno.orchestrator.controller.rpc_authorization import MAX_SHOWN_CHARS, require_role
from ripieno.orchestrator.controller.run_queue import Attachment, Entry
from ripieno.orchestrator.controller.run_submission import lock_name
from ripieno.orchestrator.controller.script_loans import Division, divide_run
from ripieno.orchestrator.controller.submission_service import SubmissionService
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.engine.storage.safe_file_writes import write_durably
from ripieno.orchestrator.engine.storage.withheld_values import hide_values
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.orchestrator.runs.client.run_status import FINISHED_STATUSES, DesiredState, Status
from ripieno.orchestrator.spec import Spec
from ripieno.protos import controller_pb2 as pb

NO_NODES = Grant(0, ResourceRequest(), ())


class AttachmentService(SubmissionService):
    """The handlers. They accept a script's token."""

    _is_local: bool

    @require_role(Role.SUBMIT, for_scripts=True)
    def Attach(self, request: pb.AttachRequest, caller: Caller) -> pb.AttachResponse:
        script = self._get_entry(caller.script) if caller.script else None
        entry = self._build_entry(request, caller, script)
        assert entry.attachment is not None
        with lock_name(entry.run):
            known = self._queue.find(entry.run)
            earlier = known and self._require_attached(known, caller)
            if known and known.wish is DesiredState.CANCEL and script and script.since_s <= known.since_s:
                raise Refused(f"run {known.run} was cancelled; `ripieno resume {script.run}` continues it")
            if request.folder:
                self._store_entry(entry, known)
                if script is not None:
                    _record_script_run(RunFolder(self._queue.state / script.run), entry.run, request.folder)
        return pb.AttachResponse(
            run=entry.run,
            user=entry.user,
            earlier_folder=earlier.folder if earlier else "",
            tracking_uri=self._tracking or "",
            owner=f"{name_owner(self._queue.folder)}-{entry.run}",
            grant="" if self._is_local else encode_grant(NO_NODES),
            borrowed=entry.attachment.borrowed,
            is_self_sufficient=entry.attachment.is_self_sufficient,
        )

    @require_role(Role.SUBMIT, audited=False, metered=False, for_scripts=True)
    def BeatAttached(self, request: pb.AttachedProgress, caller: Caller) -> pb.AttachedOrder:
        entry = self._get_entry(request.run)
        attachment = self._require_attached(entry, caller)
        if attachment.session != request.session:
            return pb.AttachedOrder(status=Status.FAILED, why="another process has taken the run over")
        is_restarted = entry.placement.is_released and not request.HasField("progress")  # it needs slots again
        is_leaving = entry.status is Status.STOPPING or is_restarted
        self._heartbeats.note_script(entry.run, has_released=request.holds_nothing and is_leaving)
        if entry.status is Status.FAILED and entry.why == SILENT:
            self._queue.set_desired_state(entry.run, DesiredState.RUN, time.time())
            entry = self._queue.get(entry.run)
        if request.has_ended:
            failure = sanitize_text(request.failure, MAX_SHOWN_CHARS)
            self._queue.change(entry.run, attachment=structs.replace(attachment, has_ended=True, failure=failure))
            self._heartbeats.reconcile_requested.set()
        order = self._heartbeats.get_order(entry.run)
        if request.HasField("progress"):
            self._heartbeats.record(self._restrict_progress(request.progress, entry.run, order.grant))
        reply = pb.AttachedOrder(status=entry.status, wish=entry.wish, why=entry.why)
        if entry.status is Status.RUNNING:
            reply.workers = order.workers
            reply.grant = encode_grant(order.grant)
            reply.tags.update(self._heartbeats.usage_tags.get(entry.run, {}))
            reply.check_failures.update(self._heartbeats.find_check_answers(request.progress))
        return reply

    def _restrict_progress(self, progress: pb.Progress, run: str, grant: Grant | None) -> pb.Progress:
        """Keep only what a heartbeat says about its own run and the nodes of that run."""
        nodes = grant.nodes if grant else ()
        progress.run = run
        attempts = [attempt for attempt in progress.attempts if self._is_local or attempt.node_id in nodes]
        del progress.attempts[:]
        progress.attempts.extend(attempts)
        for node in {*progress.node_speeds}.difference(nodes):
            del progress.node_speeds[node]
        for key in [key for key, node in progress.awaited_checks.items() if node not in nodes]:
            progress.awaited_checks[key] = ""  # answered without a check
        return progress

    def _require_attached(self, entry: Entry, caller: Caller) -> Attachment:
        if entry.attachment is None or (entry.user, entry.parent) != (caller.user, caller.script):
            raise Refused(f"run {entry.run} was not started by this script")
        return entry.attachment

    def _build_entry(self, request: pb.AttachRequest, caller: Caller, script: Entry | None) -> Entry:
        """Admit a run like a submitted one. It has its script's account and, by default, its priority."""
        data, spec = parse_submitted_spec(request.spec, self._queue.state, None)
        if script is not None and spec.schedule.project is None:
            spec = spec.model_copy(update={"schedule": spec.schedule.model_copy(update={"project": script.account})})
        account, resources = self._admit_spec(spec, caller)
        nodes = {name: record.seen for name, record in load_nodes(self._queue).items() if record.absent_s is None}
        if script is not None:
            rules = self._load_rules()
            sizes = {} if self._is_local or rules.grows_to else {name: node.total for name, node in nodes.items()}
            division = divide_run(spec, resources, script, rules, sizes)
        elif any(node.id in request.node_ids for node in nodes.values()):
            division = Division(resources)
        else:
            raise Refused(
                "the controller in RIPIENO_ACCESS does not schedule the Ray cluster of this job; name that cluster's "
                "controller, or unset the variable"
            )
        now_s = time.time()
        return Entry(
            run=_name_run(request, spec, caller, script),
            spec=hide_values(data),
            cwd=script.cwd if script else "",
            folder=script.folder if script else "",
            submitted_s=now_s,
            since_s=now_s,
            user=caller.user,
            account=account,
            priority=spec.schedule.priority or (script.priority if script else 0),
            preemptible=spec.schedule.preemptible,
            needs_confinement=script is not None and script.needs_confinement,
            attachment=Attachment(
                caller.script, request.folder, request.session, division.borrowed, division.is_self_sufficient
            ),
            **division.queued._asdict(),
        )

    def _store_entry(self, entry: Entry, known: Entry | None) -> None:
        if known is None or known.status in FINISHED_STATUSES:
            is_first = entry.parent and all(other.parent != entry.parent for other in self._queue.open())
            if not is_first:  # a script and its run count once
                self._require_queue_space(self._load_rules(), entry.account)
        self._heartbeats.note_script(entry.run)
        if known is None:
            self._queue.add(entry)
        elif known.status in FINISHED_STATUSES:
            names = ("attachment", "spec", "status", "wish", "why", "since_s", "priority", *RunResources._fields)
            self._queue.change(entry.run, **{name: getattr(entry, name) for name in names})
        else:
            self._queue.change(entry.run, attachment=entry.attachment)
        self._heartbeats.reconcile_requested.set()


def _record_script_run(script: RunFolder, run: str, folder: str) -> None:
    """Note where a script's run is, so that `search:NAME` finds it outside the controller's state folder."""
    with suppress(OSError):  # the run can still be named by its folder
        script.script_runs.mkdir(exist_ok=True)
        if not script.script_runs.is_symlink():
            write_durably(script.script_runs / run, [folder.encode()])


def _name_run(request: pb.AttachRequest, spec: Spec, caller: Caller, script: Entry | None) -> str:
    """Return the same name whenever the same upload of a script makes the same call."""
    origin = [script.run, script.submitted_s, script.cwd] if script else [request.job]
    digest = sha256(json.dumps([caller.user, request.key, *origin]).encode()).hexdigest()
    prefix = script.run if script else "-".join(re.findall("[A-Za-z0-9]+", request.job)) or "job"
    return f"{prefix[:70]}-{spec.verb}-{digest[:10]}"
