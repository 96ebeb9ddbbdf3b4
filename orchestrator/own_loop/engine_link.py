"""A rank's session with the engine, which chooses the members and records the steps. No step waits for it."""

from __future__ import annotations

import os
import signal
import socket
from contextlib import suppress
from functools import partial
from math import inf
from pathlib import Path
from queue import Empty, SimpleQueue
from threading import Event, Thread
from time import perf_counter
from typing import Any

import msgspec

from ripieno.cluster.worker_connections import Address, SessionCredentials, WorkerSession
from ripieno.cluster.worker_connections.in_flight_request_tracking import ReceivedWork
from ripieno.orchestrator.core.event_and_action_types import (
    HOST,
    JOIN,
    RANK,
    STEPS,
    TERMINATE,
    Cause,
    DecisionRecord,
    Failure,
    Result,
    Row,
)
from ripieno.orchestrator.external_programs.environment import ENGINE_FILE, PROCESS_TOKEN
from ripieno.orchestrator.own_loop.rank_connections import Generation, Rank
from ripieno.orchestrator.own_loop.step_exchange import average_logged
from ripieno.orchestrator.strategies.training.lease_messages import CONNECTED, RankReport, encode_message, parse_rank
from ripieno.orchestrator.strategies.training.leased_training import MAX_STEPS, choose_lease_s
from ripieno.orchestrator.worker_pools.protobuf_conversion import assignment_from_proto, result_to_proto
from ripieno.orchestrator.worker_pools.worker_health_checks import HEARTBEATS_PER_LIMIT, get_silence_limit_s
from ripieno.orchestrator.workers.lease_timings import TimesLog
from ripieno.trainers.gradient_exchange.rendezvous import GatheredStore, Mailbox, RelayedStore, find_own_address

POLL_S, CROSSING_S, LEAVE_S, CONNECT_S = 0.05, 0.5, 10.0, 60.0
ASK, START_UP = "ask", "start-up"
"""The keys with which a new rank asks for the results of the script's first collectives, and gets them."""


def claim_engine(rank: int) -> bool:
    """Return True for the first process group of a command's process. Later ones train without the engine."""
    claim = f"\n{os.environ[PROCESS_TOKEN]} {rank};".encode()
    with Path(os.environ[ENGINE_FILE]).open("ab+") as file:
        file.seek(0)
        return claim not in file.read() and bool(file.write(claim))


class EngineLink:
    """Answers the work of `RankMembership` on a thread. Construction waits for the engine's invitation."""

    def __init__(self, rank: Rank) -> None:
        self._rank, self._mailbox, state = rank, Mailbox(), rank.state
        self._inbox: SimpleQueue[ReceivedWork | None] = SimpleQueue()
        data = Path(os.environ[ENGINE_FILE]).read_bytes().partition(b"\n")[0]
        endpoint, labels = msgspec.json.decode(data, type=tuple[SessionCredentials, dict[str, str]])
        labels |= {HOST: socket.gethostname(), "process": os.environ[PROCESS_TOKEN], "world": str(state.world_size)}
        self._address = find_own_address(Address.from_text(endpoint.address or "127.0.0.1:0").host)
        self._heartbeat_s = get_silence_limit_s(endpoint.heartbeat_s) / HEARTBEATS_PER_LIMIT
        self._work: ReceivedWork | None = None
        self._params: Any = {}
        self._kind, self._due_s, self._generation, self._connect_by_s = "", inf, 0, inf
        self._failures: dict[int, str] = {}  # by generation
        self._told: dict[str, float] = {}
        self._leaving: dict[str, float] = {}
        self._invited = Event()
        name = f"{RANK}-{state.rank}"
        self._session = WorkerSession(endpoint, name, role=RANK, labels=labels, on_control=self._inbox.put)
        self._session.on_relay, rank.on_leave = self._take_relay, self._leave
        self._thread = Thread(target=self._serve, name="control", daemon=True)
        self._thread.start()
        self._invited.wait(1.0)
        state.wait(self._invited.is_set, lambda: "the engine")

    def _serve(self) -> None:
        beat_s = 0.0
        while not self._session.ended:
            with suppress(Empty):
                if (received := self._inbox.get(timeout=POLL_S)) is not None:
                    self._take(received)
            if (now_s := perf_counter()) > beat_s:
                self._session.send_heartbeat()
                beat_s = now_s + self._heartbeat_s
                if self._kind == JOIN and not self._invited.is_set():
                    self._session.relay(self._params["peers"], ASK, self._session.worker.encode())
            if self._work is not None and self._answer_if_due(now_s):
                with suppress(Empty):  # leases that crossed the last answer would count as failed
                    while True:
                        if (received := self._inbox.get(timeout=CROSSING_S)) is not None:
                            self._work = received
                            self._answer({})
                return
        if not self._leaving:
            self._rank.state.fail(f"the connection to the engine has ended: {self._session.ended}")

    def _take(self, received: ReceivedWork) -> None:
        work, rank = assignment_from_proto(received.assignment, self._session.worker).work, self._rank
        if work.kind == TERMINATE:  # training ended before this replacement was ready
            os._exit(0)
        if work.kind == JOIN and self._kind:  # the others have gone on without this process
            signal.raise_signal(signal.SIGKILL)
        if self._work is not None:
            self._answer({})
        self._work, self._kind, self._params = received, work.kind, work.params
        if work.kind == JOIN:
            rank.state.is_joining = rank.lacks_state = bool(self._params["peers"])
            if not rank.lacks_state:
                self._invited.set()
            return
        members, number = self._params["members"], self._params["generation"]
        rank.state.note["pause"], self._due_s = self._params["pause"], perf_counter() + choose_lease_s(len(members))
        while rank.steps.records and rank.steps.records[0].closed.round <= self._params["reported"]:
            rank.steps.records.popleft()
        if number != self._generation:
            self._generation, self._told, members = number, {}, sorted(members, key=parse_rank)
            self._mailbox.discard_before(number)
            to_all, to_first = partial(self._session.relay, members), partial(self._session.relay, members[:1])
            index, relayed = members.index(self._session.worker), RelayedStore(self._mailbox, number, to_all)
            store = GatheredStore(self._mailbox, number, to_all, to_first, index, len(members))
            ranks, on_failure = list(map(parse_rank, members)), partial(self._note_failure, number)
            is_transfer = rank.lacks_state or rank.serialize is not None
            self._connect_by_s = inf if is_transfer else perf_counter() + CONNECT_S
            rank.connect(Generation(ranks, store, relayed, self._address, self._params["admissions"], on_failure))

    def _note_failure(self, generation: int, message: str) -> None:
        self._failures[generation] = message
        self._inbox.put(None)

    def _take_relay(self, key: str, value: bytes) -> None:
        if key == ASK:
            self._session.relay([value.decode()], START_UP, msgspec.msgpack.encode(self._rank.collectives.start_up))
        elif key != START_UP:
            self._mailbox.deliver(key, value)
        elif not self._invited.is_set():
            self._rank.collectives.start_up = msgspec.msgpack.decode(value)
            self._invited.set()

    def _answer_if_due(self, now_s: float) -> bool:
        """Return True after the last answer."""
        rank, leaving = self._rank, self._leaving
        if self._kind == JOIN:
            if not rank.lacks_state or rank.steps.models:  # the others must not pause while it builds its model
                self._answer({})
            return bool(leaving) and rank.lacks_state
        status = {
            CONNECTED: float(rank.collectives.connection is not None),
            "training": float(rank.steps.committed > 0),
            "paused": float(rank.admissions + 1 if rank.serialize else 0),
            "any_rank_saves": float(rank.state.is_main is not None),
        }
        if not status[CONNECTED] and now_s > self._connect_by_s:
            self._failures[self._generation] = f"the ranks could not connect to each other within {CONNECT_S:g} s"
        message = "" if leaving else self._failures.pop(self._generation, "")
        if leaving or message or status != self._told or now_s > self._due_s or len(rank.steps.records) > MAX_STEPS:
            self._told, report = status, self._encode_report() if leaving or self._params["reports"] else b""
            # A group also breaks when a rank's script ends, which is no failure.
            failure = Failure(Cause.NETWORK, message) if message and self._params["is_last_try"] else None
            self._answer(status | leaving | {"broken": float(bool(message))}, failure, report)
        return bool(leaving)

    def _answer(self, metrics: dict[str, float], failure: Failure | None = None, report: bytes = b"") -> None:
        assert self._work is not None
        received, attempt, self._work = self._work, self._work.assignment.attempt, None
        result = Result(attempt.work_id, attempt.attempt, self._session.worker, {}, metrics, 0.0, 0.0, failure, report)
        self._session.answer(received, result_to_proto(result))

    def _encode_report(self) -> bytes:
        size, now_s, report = self._rank.state.world_size, perf_counter(), RankReport()
        times = TimesLog([f"{RANK}-{rank}" for rank in range(size)], size)
        for closed, decision, ranks, counted, late in self._rank.steps.records.copy():
            metrics = [gradient.metrics for _, gradient in counted]
            totals = {"waited_for": float(len(counted)), "samples": sum(own["samples"] for own in metrics)}
            report.rows.append(Row(closed.round, average_logged(metrics) | totals | {"step": float(closed.round)}))
            opened_s, met_s, closed_s = (time_s - now_s for time_s in closed[1:4])
            report.closed.append(closed._replace(opened_s=opened_s, met_s=met_s, closed_s=closed_s))
            decision = decision._replace(deadline_s=decision.deadline_s and opened_s + decision.deadline_s)
            report.decided.append(DecisionRecord(closed.round, len(ranks), len(ranks), len(counted), decision))
            for member, gradient in late:
                times.add(ranks[member], gradient, closed_s, is_late=True)
            for member, gradient in counted:
                is_retry = bool(gradient.metrics["is_retry"])
                times.add(ranks[member], gradient, opened_s + gradient.ready_s, is_late=False, is_retry=is_retry)
        report.times = times.finish(0, 0.0, {})
        return encode_message(report) if report.rows else b""

    def _leave(self, failed: bool) -> None:
        state = self._rank.state
        saves = not failed and (state.rank == 0 or bool(state.is_main))
        self._leaving = {STEPS: float(state.note["applied"]), "saves": float(saves), "failed": float(failed)}
        self._thread.join(LEAVE_S)
        self._mailbox.discard_before(self._generation + 1)
        self._session.close()
