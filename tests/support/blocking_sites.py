"""Site processes on loopback with mutual TLS, whose training blocks while a file exists."""

from __future__ import annotations

import shutil
import socket
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from textwrap import dedent

from ripieno.cluster.certificates import init_certificates
from ripieno.orchestrator.engine.core.messages import EventBatch, Result
from ripieno.orchestrator.engine.journal.reader import JournalReader
from ripieno.orchestrator.engine.storage.run_folder import RunFolder
from ripieno.orchestrator.errors import JournalDamaged
from tests.support.forked_command import Command, start_command
from tests.support.idx_files import write_idx

TASK = """
    '''The example's task, with two changes for this test: where the server's data are, and a file that holds a site.'''

    import time
    from pathlib import Path

    from examples.fashion_mnist.task import FashionMnist


    class Held(FashionMnist):
        folder = Path("{server}")
        rehearsed = False

        def loss(self, model, batch):
            while self.rehearsed and (self.folder / "hold").exists():
                (self.folder / "held").touch()
                time.sleep(0.01)
            self.rehearsed = True  # by the first gradient, with which a site gets ready
            return super().loss(model, batch)
"""
SPEC = """
    task: held_task:Held
    federate:
      clients: sites
      workers: {workers}
      min_workers: {workers}
      rounds: {rounds}
      model: {{width: 2}}
      local: {{epochs: 1, batch_size: 64}}
      {options}
    serve:
      sites: [{sites}]
      certificates: {certificates}
    tracking: {{enabled: false}}
    state: {state}
"""


class BlockingSites:
    """A folder with a server's spec and each site's data and certificate. `options` are added to `federate`."""

    def __init__(self, folder: Path, ray: str, run: str, sites: Sequence[str], rounds: int, options: str) -> None:
        self.folder, self.state, self.run, self.sites = folder, folder / "runs", run, sites
        self.certificates = folder / "certificates"
        self.reissue_certificates()
        server = write_idx(folder / "data" / "server", train=64, test=100)
        for number, site in enumerate(sites):
            write_idx(self.data(site), train=128 + 64 * (number % 4), test=1, first=500 * (number % 10))
        (folder / "held_task.py").write_text(dedent(TASK.format(server=server)))
        self.spec = folder / "federate.yaml"
        spec = SPEC.format(
            workers=len(sites),
            rounds=rounds,
            options=options,
            sites=", ".join(sites),
            certificates=self.certificates,
            state=self.state,
        )
        self.spec.write_text(dedent(spec))
        with socket.create_server(("127.0.0.1", 0)) as free:
            self.address = f"127.0.0.1:{free.getsockname()[1]}"
        self.ray, self.started = ray, 0

    def reissue_certificates(self) -> None:
        """Issue new certificates for the server and all sites, from a new CA."""
        shutil.rmtree(self.certificates, ignore_errors=True)
        init_certificates(self.certificates, ["127.0.0.1"], self.sites)

    def hold(self, site: str) -> None:
        (self.data(site) / "held").unlink(missing_ok=True)
        (self.data(site) / "hold").touch()

    def release(self, site: str) -> None:
        (self.data(site) / "hold").unlink()

    def held(self, site: str) -> bool:
        """Return whether the site has begun to train and is blocked."""
        return (self.data(site) / "held").exists()

    def data(self, site: str) -> Path:
        return self.folder / "data" / site

    def serve(self) -> Command:
        return self._start_command("run", str(self.spec), "--serve", self.address, "--name", self.run)

    def resume(self) -> Command:
        return self._start_command("resume", self.run, "--state", str(self.state))

    def join(self, site: str, address: str = "") -> Command:
        """Start a site. It connects to `address`, or directly to the server if that is empty.

        Every site but "west" accepts only the server's spec.
        """
        folder = self.certificates / f"site-{site}"
        where = ("--data", str(self.data(site)), "--certificates", str(folder))
        where += ("--state", str(self.folder / "records" / site))
        where += ("--trust-server",) if site == "west" else ("--spec", str(self.spec))
        return self._start_command("site", "join", address or self.address, *where, "--once")

    def answered(self, output: str) -> list[str]:
        """Return the site of each journaled result that has this output."""
        folder = RunFolder(self.state / self.run)
        with suppress(FileNotFoundError, JournalDamaged):  # the journal is still being created
            return [
                event.worker
                for record in JournalReader(folder.journal, self.run).records()
                if isinstance(record, EventBatch)
                for event in record.events
                if isinstance(event, Result) and event.worker in self.sites and output in event.outputs
            ]
        return []

    def _start_command(self, *words: str) -> Command:
        """Start a command, with its output in a separate file."""
        self.started += 1
        log_file = self.folder / f"output-{self.started}"
        return start_command(*words, output=log_file, folder=self.folder, environment={"RAY_ADDRESS": self.ray})
