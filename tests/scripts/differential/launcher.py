"""Starts the ranks of a script, forked from a process that has imported its libraries."""

import json
import re
import shutil
import sys
import time
import zlib
from contextlib import ExitStack, contextmanager
from pathlib import Path
from tempfile import mkdtemp
from typing import NamedTuple

import torch
import torch.distributed as dist

from ripieno.cluster.forkserver import ForkServer
from tests.scripts.differential.records import STOP_AT, Record, read_records
from tests.support.autosave_node import open_channel, supervise
from tests.support.forked_command import Command, start_command

SCRIPTS = "tests.scripts.differential.scripts"
ENTRY = f"{SCRIPTS}.script:run_rank"
EVALUATIONS = f"{SCRIPTS}.evaluations:run_rank"
LIBRARIES = f"{SCRIPTS}.library_checkpoints:run_rank"
HERE = Path(__file__).parent
HANG_S = 120.0
VARIABLES = {"OMP_NUM_THREADS": "1", "DS_ACCELERATOR": "cpu", "HF_HUB_OFFLINE": "1", "GLOO_SOCKET_IFNAME": "lo"}


class Start(NamedTuple):
    """The result of starting all ranks once. A planned kill of all ranks is no error, but leaves it incomplete."""

    records: list[Record]
    error: str = ""
    is_complete: bool = True


@contextmanager
def open_launcher(folder, combinations, hang_s=HANG_S):
    """Yield a `Launcher` that has preloaded what these combinations import."""
    modules = {f"{SCRIPTS}.{combination.framework}_loop" for combination in combinations}
    if any(item.wrapper == "zero" or item.framework in ("trainer", "accelerate") for item in combinations):
        modules.add("ripieno.trainers.distributed.deepspeed_import_without_mlflow")  # Accelerate imports it too
    server = ForkServer.new([*sorted(modules), f"{SCRIPTS}.warm_up"], VARIABLES)
    with server.acquire():
        server.fork("builtins:str", "").wait()  # the imports do not count as a hang
        yield Launcher(folder, server, hang_s)


class Launcher:
    """Runs each script in a subfolder, and reuses the oracles that it finds there."""

    def __init__(self, folder, server, hang_s):
        self._folder = folder
        self._server = server
        self._hang_s = hang_s
        sources = b"".join(file.read_bytes() for file in sorted(HERE.glob("scripts/*.py")))
        self._oracles = folder / f"oracles-{zlib.crc32(sources):08x}"

    def run(self, combination):
        """Return the starts with Ripieno, up to the first that fails."""
        return self._run_starts(self._folder / str(combination), combination, combination.ranks, is_plain=False)

    def run_stopped(self, combination, rank, record):
        """Preempt a script at one of a rank's records, and start it again. Return both starts as one."""
        folder = self._folder / f"{combination}-stopped-{rank}-{record}"
        folder.mkdir()
        output = folder / "output"
        argument = json.dumps([combination, False, 0])
        for moment in (f"{rank} {record}", "never"):
            store = _prepare_store(None)
            channel = open_channel(folder)
            more = {STOP_AT: moment, **channel.make_variables()}
            ranks = self._start_ranks(output, argument, combination.ranks, store.port, 0, more=more)
            codes = supervise(ranks, channel, self._hang_s)
            assert list(folder.glob("autosave/*/manifest.json")), output.read_text()
        assert set(codes) == {0}, output.read_text()
        return Start(read_records(folder, 0))

    def run_library(self, name, options, starts):
        """Run these starts of a script of `scripts/library_checkpoints.py`. Return its result and its updates."""
        folder = Path(mkdtemp(dir=self._folder))
        output = folder / "output"
        for start in starts:
            assert not (folder / "result-0").exists(), "it was not stopped"
            store = _prepare_store(None)
            channel = open_channel(folder)
            argument = json.dumps([name, options, start])
            ranks = self._start_ranks(output, argument, 2, store.port, 0, LIBRARIES, channel.make_variables())
            codes = supervise(ranks, channel, self._hang_s)
        assert set(codes) == {0}, output.read_text()
        return torch.load(folder / "result-0"), len(list(folder.glob("update-0-*")))

    def run_oracle(self, combination):
        folder = self._oracles / f"{combination.oracle}-{combination.ranks}"
        if (folder / "done").exists():
            return [Start(read_records(folder, number)) for number in range(combination.starts)]
        starts = self._run_starts(folder, combination.oracle, combination.ranks, is_plain=True)
        if not starts[-1].error:
            (folder / "done").touch()
        return starts

    def run_evaluations(self, framework, *, is_plain):
        """Return the only start of a script of `scripts/evaluations.py`."""
        folder = self._folder / f"evaluations-{framework}-{is_plain}"
        folder.mkdir()
        output = folder / "output"
        argument = json.dumps([framework, is_plain])
        if is_plain:
            store = _prepare_store(None)
            commands = self._start_ranks(output, argument, 3, store.port, 0, EVALUATIONS)
        else:
            commands = [self._start_engine(output, argument, 3, EVALUATIONS)]
        error = self._wait(commands, output)
        return Start(read_records(folder, 0), error)

    def _run_starts(self, folder, combination, ranks, *, is_plain):
        shutil.rmtree(folder, ignore_errors=True)
        folder.mkdir(parents=True)
        starts = []
        store = None
        for number in range(combination.starts):
            argument = json.dumps([combination, is_plain, number])
            output = folder / f"output-{number}"
            if combination.event == "kill":
                error = self._wait([self._start_engine(output, argument, ranks)], output)
            else:
                restarts = number if combination.event == "restart" else 0
                store = _prepare_store(store if restarts else None)
                error = self._wait(self._start_ranks(output, argument, ranks, store.port, restarts), output)
            is_cut = combination.event == "restart" and number == 0 and (folder / "struck").exists()
            starts.append(Start(read_records(folder, number), "" if is_cut else error, is_complete=not error))
            if starts[-1].error:
                break
        return starts

    def _start_ranks(self, output, argument, ranks, port, restarts, entry=ENTRY, more=None):
        """Yield ranks with torchrun's variables. Only rank 0 counts restarts, as if the others' node were new."""
        for rank in range(ranks):
            variables = {
                **VARIABLES,
                **(more or {}),
                **dict.fromkeys(("RANK", "LOCAL_RANK"), str(rank)),
                **dict.fromkeys(("WORLD_SIZE", "LOCAL_WORLD_SIZE"), str(ranks)),
                "GROUP_RANK": "0",
                "MASTER_ADDR": "127.0.0.1",
                "MASTER_PORT": str(port),
                "TORCHELASTIC_RUN_ID": "test",
                "TORCHELASTIC_USE_AGENT_STORE": "True",
                "TORCHELASTIC_RESTART_COUNT": str(0 if rank else restarts),
            }
            yield Command(
                entry, argument, output=output, folder=output.parent, environment=variables, fork_server=self._server
            )

    def _start_engine(self, output, argument, ranks, entry=ENTRY):
        options = ("--cpus", "1", "--nproc-per-node", str(ranks), "--set", "tracking.enabled=false")
        python = ("env", f"PYTHONPATH={HERE.parents[2]}", sys.executable)
        program = (*python, "-m", "tests.scripts.differential.forked_rank", self._server.name, entry, argument)
        return start_command(
            "run", *options, "--", *program, output=output, folder=output.parent, environment=VARIABLES
        )

    def _wait(self, commands, output):
        """Return the errors, or "". As under torchrun, the first failure ends all processes."""
        with ExitStack() as stack:
            running = [stack.enter_context(command) for command in commands]
            ends_s = time.monotonic() + self._hang_s
            while time.monotonic() < ends_s:
                if output.with_name("finished").exists():  # the engine would wait for ranks that never join
                    return ""
                codes = [command.poll() for command in running]
                if any(codes):
                    errors = re.findall(r"\w*(?:Error|Exception): .*", output.read_text())
                    return "\n".join(dict.fromkeys(errors)) or f"exit codes {codes}"
                if None not in codes:
                    return ""
                time.sleep(0.05)
        return f"it hangs: no end within {self._hang_s:g} s"


def _prepare_store(kept):
    """Return the store of torchrun's agent. One that is kept forgets gloo's addresses, on which PyTorch would fail."""
    if kept is None:
        return dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    for key in kept.list_keys():
        if "ripieno" not in key:
            kept.delete_key(key)
    return kept
