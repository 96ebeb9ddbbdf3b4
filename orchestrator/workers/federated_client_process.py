"""A site: an independently started federated client with private data, which connects to a run and works for it."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import gettempdir
from typing import TYPE_CHECKING

from ripieno.cluster.certificates import CertificateInvalid, Identity, load_site
from ripieno.cluster.worker_connections import Address, AddressInvalid, EngineGone, Refused, WorkerSession
from ripieno.cluster.worker_connections.federated_site_authentication import make_site_credentials
from ripieno.orchestrator.core.event_and_action_types import Cause, Result, Work
from ripieno.orchestrator.errors import BadInput, RipienoError
from ripieno.orchestrator.storage.run_folder import SHARED_PREFIX
from ripieno.orchestrator.user_code.import_path import add_import_paths
from ripieno.orchestrator.worker_pools.executor_interface import Execute
from ripieno.orchestrator.workers.worker_main_loop import serve_work
from ripieno.orchestrator.workers.worker_process_setup import TaskSettings
from ripieno.trainers.tasks.task_base_class import Task

if TYPE_CHECKING:
    from ripieno.trainers import Context, Tensors

CONNECT_TIMEOUT_S = 600.0
"""Time to keep retrying an unreachable server, before a run and between runs."""

PAUSE_S = 1.0
"""Pause between two sessions."""


class CannotJoin(BadInput):
    """The site's configuration is invalid. `reason` has one problem and its fix per line."""

    def __init__(self, reason: str) -> None:
        super().__init__(reason)
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class SiteRejected(RipienoError):
    """The server rejected this site, or replaced it with another process of the same name."""

    def __init__(self, site: str, address: str, reason: str) -> None:
        super().__init__(site, address, reason)
        self.site, self.address, self.reason = site, address, reason

    def __str__(self) -> str:
        return f"site {self.site} was rejected by {self.address}: {self.reason}"


class ServerUnreachable(RipienoError):
    """No server accepted this site before the timeout. `last` is the last connection error."""

    def __init__(self, address: str, patience_s: float, last: str) -> None:
        super().__init__(address, patience_s, last)
        self.address, self.patience_s, self.last = address, patience_s, last

    def __str__(self) -> str:
        return (
            f"no server at {self.address} accepted this site within {self.patience_s:g} s: {self.last}. Check that the "
            "run was started with --serve and this address. A server that rejects the certificate closes the "
            "connection; run `ripieno site status` on the server for the reason."
        )


@dataclass(frozen=True, slots=True)
class SiteConfig:
    """A site's configuration.

    Attributes:
        address: The server's host:port.
        certificates: The site's folder from `ripieno certs init`.
        data: The value for the task's `folder` attribute.
        task: The only task to accept, as package.module:Class; "" accepts any.
        folders: Import folders for tasks.
        device: The torch device.
        patience_s: Time to keep retrying an unreachable server.
        once: Exit after one run.
        processes: Number of processes over which the model is sharded, >= 1.
    """

    address: str
    certificates: Path
    data: Path
    task: str = ""
    folders: tuple[Path, ...] = ()
    device: str = "cpu"
    patience_s: float = CONNECT_TIMEOUT_S
    once: bool = False
    processes: int = 1


def join(site: SiteConfig, notify: Callable[[str], None]) -> None:
    """Take part in successive runs at the server's address, reporting progress through `notify`.

    Returns after one run if `site.once` is set, and otherwise when no new run appears in time.

    Raises:
        CannotJoin: The certificate, data, address or task is invalid.
        SiteRejected: The server rejected the site.
        ServerUnreachable: The server is unreachable at the start or during a run.
    """
    identity, address = _check_config(site)
    memory = Path("/dev/shm") if Path("/dev/shm").is_dir() else Path(gettempdir())
    credentials = make_site_credentials(address, identity, memory / f"{SHARED_PREFIX}site")
    released = False
    states: dict[str, dict[int, Tensors]] = {}  # of the latest run; it outlasts a session, for a resume
    while True:
        try:
            with WorkerSession(credentials, identity.name, patience_s=site.patience_s, report=notify) as session:
                if (welcome := session.welcome()) is not None:
                    released = False
                    states = {welcome.run: states.get(welcome.run, {})}
                    _serve_session(site, identity.name, session, notify, states[welcome.run])
        except Refused as refused:
            raise SiteRejected(identity.name, str(address), refused.reason) from None
        except EngineGone as error:
            if not released:
                _check_config(site)  # its certificate may have expired meanwhile
                raise ServerUnreachable(str(address), site.patience_s, error.last) from None
            notify(f"left: no server answered at {address} for {site.patience_s:g} s")
            return
        if session.replaced:
            raise SiteRejected(identity.name, str(address), session.ended)
        if site.once:
            notify(f"left: {session.ended}")
            return
        released = True
        notify(f"{session.ended}; waiting up to {site.patience_s:g} s for the run to resume or for a new run to start")
        time.sleep(PAUSE_S)


def _check_config(site: SiteConfig) -> tuple[Identity, Address]:
    """Validate the configuration before connecting. Raises CannotJoin with all problems."""
    import torch

    reasons: list[str] = []
    address = identity = None
    try:
        address = Address.from_text(site.address)
    except AddressInvalid as error:
        reasons.append(str(error))
    if not site.data.exists():
        reasons.append(f"--data {site.data}: the path does not exist; give the folder that holds this site's data")
    try:
        identity = load_site(site.certificates)
    except CertificateInvalid as error:
        reasons.append(str(error))
    if site.task and not all(site.task.partition(":")):
        reasons.append(f"--task {site.task}: write it as package.module:Class")
    try:
        torch.empty(0, device=site.device)
    except Exception:  # the exception type depends on the device
        reasons.append(f"--device {site.device}: torch cannot use this device; use cpu, or cuda if there is a GPU")
    if identity is None or address is None or reasons:
        raise CannotJoin("\n".join(reasons))
    return identity, address


def _serve_session(
    site: SiteConfig, name: str, session: WorkerSession, notify: Callable[[str], None], states: dict[int, Tensors]
) -> None:
    """Work for one session. On CannotJoin, send the reason to the server before raising."""
    welcome = session.welcome()
    assert welcome is not None
    try:
        training = TaskSettings.from_engine(welcome.settings)
        notify(f"joined run {welcome.run} at {site.address} as {name}: {training.task}, data {site.data}")
        execute = _make_executor(site, training, session, states)
    except (CannotJoin, ValueError) as error:
        session.close(f"the site cannot take part: {error}")
        raise CannotJoin(str(error)) from error
    for work, result in serve_work(session, execute):
        notify(_describe_result(work, result))
        if result.failure is not None and result.failure.cause is Cause.DEVICE_ERROR:
            session.close("the site's device failed")
            raise CannotJoin(
                f"--device {site.device} failed, and this process can no longer use it ({result.failure.message}). "
                "Run `ripieno site join` again"
            )


def _make_executor(
    site: SiteConfig, training: TaskSettings, session: WorkerSession, states: dict[int, Tensors]
) -> Execute:
    """Build the executor for this run on the site's data. Raises CannotJoin."""
    import torch

    from ripieno.orchestrator.tensor_store.shared_memory_store import SharedValues
    from ripieno.orchestrator.workers.sharded_federated_client import make_sharded_runner
    from ripieno.orchestrator.workers.work_item_execution import make_executor
    from ripieno.trainers import Context, keep_freed_memory, load_task, make_deterministic
    from ripieno.trainers.hooks.task_hooks import has_hook

    if site.task and site.task != training.task:
        raise CannotJoin(
            f"the run trains {training.task}, but this site accepts only --task {site.task}. "
            "Check the server address, or change --task"
        )
    keep_freed_memory()
    make_deterministic(training.threads, training.deterministic)
    try:
        add_import_paths(*site.folders)
        task = load_task(training.task, compute=training.compute)
    except Exception as error:  # the user's module may raise anything
        raise CannotJoin(
            f"this site cannot load the run's task: {type(error).__name__}: {error}. "
            "Check that the task's code and packages are installed on this site"
        ) from error
    if site.processes > 1 and (training.compute.hooks.sparse or has_hook(task, "after_step")):
        raise CannotJoin(
            "the run uses `sparse` or Task.after_step, and neither is supported on a site with several processes. "
            "Join with --processes 1"
        )
    if site.processes > 1 and task._defines_client_method("fit_client"):
        raise CannotJoin("the task trains its own clients (Task.fit_client), in one process. Join with --processes 1")
    set_data_folder(task, training.task, site.data)
    context = Context(
        task,
        training.seed,
        torch.device(site.device),
        interrupted=session.interrupted,
        is_site=True,
        site_states=states,
    )
    _require_server_interface(context)
    if site.processes == 1:
        return make_executor(SharedValues(session.folder), context)
    training = replace(
        training,
        device=site.device,
        folders=tuple(map(str, site.folders)),
        folder=str(Path.cwd()),
        ranks=site.processes,
        is_site=True,
        data=str(site.data.resolve()),
    )
    return make_executor(SharedValues(session.folder), context, make_sharded_runner(training, session.interrupted))


def _require_server_interface(context: Context) -> None:
    """Raise CannotJoin if the site's labels or columns mean something else than the server's, even after alignment."""
    from ripieno.trainers import Split
    from ripieno.trainers.data.dataset_interface import describe_dataset
    from ripieno.trainers.model_interface import find_differences
    from ripieno.trainers.tasks.huggingface import HuggingFaceTask

    task = context.task
    try:
        own = describe_dataset(context.dataset(Split.TRAIN))
    except Exception:  # the first work item reports errors of the data
        return
    if own.classes and not task._trained.classes:
        task._warn_once(
            f"the server has no data with class names, so make sure that every site has {own.classes}, in order."
        )
    for difference in find_differences(own, task._trained):
        if difference.renumbers_classes and not isinstance(task, HuggingFaceTask):  # that renumbers its labels
            raise CannotJoin(f"{difference.describe('this site', 'the server')}. Use the server's classes, in order")


def set_data_folder(task: Task, folder: str, data: Path) -> None:
    """Point the task, named `folder`, at the site's data. Raises CannotJoin if it has no `folder` attribute."""
    if not hasattr(task, "folder"):
        raise CannotJoin(
            f"task {folder!r} has no attribute 'folder' to receive this site's data path. Add one to the class, such "
            'as `folder = Path("/somewhere")`, and read the data from self.folder'
        )
    task.folder = data.resolve()


def _describe_result(work: Work, result: Result) -> str:
    if result.failure is not None:
        return f"round {work.round}: {work.kind} failed: {result.failure.message}"
    metrics = (
        f", {name} {result.metrics[name]:{form}}"
        for name, form in (("samples", ",.0f"), ("loss", ".4g"))
        if name in result.metrics
    )
    return f"round {work.round}: {work.kind} done in {result.computed_s:.2f} s{''.join(metrics)}"
