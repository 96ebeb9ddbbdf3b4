"""The clients: `python -m benchmarks.controller_load.client_program FOLDER URL ADDRESS CLIENTS RUNS`.

Each is a thread with its own user, access file and connection. The results go to FOLDER/clients.json.
"""

from __future__ import annotations

import json
import sys
import time
from collections import defaultdict
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from hashlib import sha256
from itertools import count
from pathlib import Path

from ripieno.orchestrator.cli.queue_commands import MAX_FINISHED_SHOWN, MAX_QUEUED_SHOWN
from ripieno.orchestrator.controller.run_queue import Queue
from ripieno.orchestrator.controller.uploaded_code_store import PACKAGES, Packages
from ripieno.orchestrator.runs.client.controller_client import Client
from ripieno.orchestrator.runs.client.credentials_file import ControllerUnreachable
from ripieno.orchestrator.runs.client.errors import Refused
from ripieno.protos import controller_pb2 as pb

SPEC = {"task": "task:Task", "train": {"workers": 1, "epochs": 1}}
EMPTY_ZIP = b"PK\x05\x06" + bytes(18)
PACKAGE = sha256(EMPTY_ZIP).hexdigest()
PERIOD_S = 1.0
"""In each period a client submits one run, and either lists the queue or polls its previous run."""

calls: defaultdict[str, list[tuple[float, float]]] = defaultdict(list)
"""Unix time and duration of each call, including its retries, by kind."""


def submit(client: Client, run: str, spec: object = SPEC) -> None:
    """Submit without the client's own validation, which would import torch."""
    request = pb.SubmitRequest(run=run, spec=json.dumps(spec).encode(), package=PACKAGE, spec_folder=".")
    client._call_with_failover("Submit", request)


def time_call(kind: str, call: Callable[[], object]) -> None:
    began_s = time.time()
    while True:
        try:
            call()
            break
        except ControllerUnreachable:
            time.sleep(0.5)
    calls[kind].append((began_s, time.time() - began_s))


def work(client: Client, user: str, runs: int, delay_s: float) -> None:
    time.sleep(delay_s)
    for number in range(runs):
        next_s = time.time() + PERIOD_S
        time_call("submit", partial(submit, client, f"{user}-{number}"))
        if number % 2:
            time_call("list", partial(client.runs, MAX_FINISHED_SHOWN, limit=MAX_QUEUED_SHOWN))
        else:
            time_call("poll", partial(client.run, f"{user}-{number}"))
        time.sleep(max(0.0, next_s - time.time()))


def time_refusal(call: Callable[[], object], tries: int = 1) -> float:
    """Return the duration of the first call that is refused, or inf if none is."""
    for _ in range(tries):
        began_s = time.time()
        try:
            call()
        except Refused:
            return time.time() - began_s
    return float("inf")


def main() -> None:
    folder, url, address, clients, runs = Path(sys.argv[1]), sys.argv[2], sys.argv[3], *map(int, sys.argv[4:])
    operator, users = Client(folder / "runs"), {}
    Packages(folder / "runs" / "controller" / PACKAGES).take(PACKAGE, len(EMPTY_ZIP), 0, EMPTY_ZIP)
    for user in (f"user{number}" for number in range(clients)):
        operator.admit(user, address=address).write(folder / f"{user}.json")
        users[user] = Client(access=folder / f"{user}.json")
    print("began", flush=True)
    with ThreadPoolExecutor(clients) as pool:
        delays_s = count(0.0, 2 * PERIOD_S / clients)
        for done in [
            pool.submit(work, client, user, runs // clients, next(delays_s)) for user, client in users.items()
        ]:
            done.result()
    client = users["user0"]
    queued = len(client.runs())
    for _ in range(3):
        time_call("list --json", client.runs)
    refusals = {
        "spec of 2 MiB": time_refusal(partial(submit, client, "large", {**SPEC, "model": {"x": "x" * (2 << 20)}})),
        "request of 8 MiB": time_refusal(partial(submit, client, "large", "x" * (8 << 20))),
        "request over the rate limit": time_refusal(client.policy, tries=20_000),
    }
    (folder / "clients.json").write_text(json.dumps({"calls": calls, "refusals": refusals, "queued": queued}))
    (folder / "submitted").touch()
    while users["user1"].runs(limit=1):
        time.sleep(1.0)
    (folder / "done").write_text(
        " ".join(one.run for one in Queue(folder / "runs", url).list_all() if one.status == "done")
    )


if __name__ == "__main__":
    main()
