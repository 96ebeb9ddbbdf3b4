"""Membership of the collective exchange: admitting and excluding workers, and rebuilding the process group."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from math import inf
from statistics import median
from typing import TypeAlias

from ripieno._shared.warning_kinds import Warn
from ripieno.orchestrator.engine.core.messages import HOST, Cause, Failure, Json, WorkerAvailability, WorkResult
from ripieno.orchestrator.train.strategy.all_reduce_state import Answer, Exchange

Requests: TypeAlias = Mapping[str, Mapping[str, Json]]
"""The parameters of a batch, by worker."""

ABSENT = (Cause.LOST_WORKER, Cause.LOST_NODE, Cause.PREEMPTED, Cause.SILENT)

FAILURES = 6
"""Failed batches without a step between them, after which the run ends."""

EXCLUDED_S = 600.0
"""Time before an excluded worker may join again."""

MISMATCHES = 3
"""Wrong checksums in a row, each repaired, after which a worker is excluded."""

MEASUREMENTS = 3
"""A link counts as slow only if the best of this many measurements is."""

PROBE_BYTES = (1 << 19, 1 << 23)
PROBE_S = (0.1, 1.0)
"""A suspect link's probe grows to at least the first duration, and doubles until it exceeds the second."""

RISING = 1.25
"""A rate that rises by this factor with a larger probe was limited by a busy host, not by its link."""

RECENT_STEPS = 9

MACHINE = "machine."
"""Prefix of the metrics that describe the machine properties on which a worker's numerics depend."""


class Membership:
    """Membership decisions, based on the results of control work.

    Args:
        exchange: The state, modified in place.
        min_workers: No slow host is excluded if fewer members would be left.
        refuse: Called with a problem and its fix. Returns False once training has begun; the faulty worker is then
            excluded instead.
    """

    def __init__(self, exchange: Exchange, min_workers: int, refuse: Callable[[str, str], bool]) -> None:
        self._exchange = exchange
        self._members = exchange.members
        self._min_workers = min_workers
        self._refuse = refuse

    def holds_replica(self, worker: str) -> bool:
        return worker in self._members.hosts and worker in self._members.holders

    def list_holders(self) -> list[str]:
        """Return the members whose replica is current."""
        return [worker for worker in self._members.hosts if worker in self._members.holders]

    def drop_failed(self, worker: str, failure: Failure, *, stepping: bool = False) -> None:
        """Drop a member after a failure. One that only missed heartbeats keeps its replica, unless it missed a step."""
        silent = failure.cause is Cause.SILENT
        if silent and worker in self._members.hosts:
            self._exchange.warn(
                Warn.RECOVERED.text(
                    f"{worker} missed heartbeats {self._exchange.now_s:.0f} s into the run; training continues without "
                    "it"
                )
            )
        self.drop(worker, keeps_replica=silent and not stepping)

    def drop(self, worker: str, *, keeps_replica: bool = False) -> None:
        """Take a worker out of the group, with what is resident on it. It may join again at once."""
        exchange = self._exchange
        members = self._members
        members.waiting.pop(worker, None)
        if not keeps_replica:
            members.holders.pop(worker, None)
        if members.hosts.pop(worker, None) is None:
            return
        members.connected = False
        exchange.gradient_s.pop(worker, None)
        exchange.requested = {work_id: holder for work_id, holder in exchange.requested.items() if holder != worker}
        exchange.inner = {owner: inner for owner, inner in exchange.inner.items() if inner.worker != worker}
        for step in exchange.log[exchange.applied :][:1]:
            for contribution in step.contributions:
                contribution.worker = "" if contribution.worker == worker else contribution.worker

    def exclude(self, worker: str, why: str) -> None:
        self.drop(worker)
        self._members.excluded[worker] = self._exchange.now_s + EXCLUDED_S
        self._exchange.warn(Warn.RECOVERED.text(f"{worker} is excluded from training for {EXCLUDED_S:g} s: {why}"))

    # -- joining ----------------------------------------------------------------------------------------------------

    def drop_absent(self, idle: WorkerAvailability) -> None:
        """Drop workers that disconnected while they had no work."""
        members = self._members
        for known in (members.hosts, members.waiting, members.holders):
            if not known.keys() <= idle.ready:
                for worker in [worker for worker in known if worker not in idle.ready]:
                    self.drop(worker)

    def invite(self, idle: WorkerAvailability) -> Iterator[str]:
        """Yield the idle workers that are to be asked to join."""
        members = self._members
        total = len(members.hosts) + len(members.joining) + len(members.waiting)
        for worker in idle.free if total < len(idle.ready) else ():
            if worker in members.hosts or worker in members.joining or worker in members.waiting:
                continue
            if not total or members.excluded.get(worker, -inf) <= self._exchange.now_s:
                members.excluded.pop(worker, None)
                members.joining[worker] = idle.joined[worker].labels.get(HOST, worker)
                yield worker

    def take_join(self, completed: WorkResult) -> None:
        """Queue a worker for admission if it can take part."""
        members = self._members
        worker = completed.result.worker
        failure = completed.result.failure
        host = members.joining.pop(worker)
        machine = {name: value for name, value in completed.result.metrics.items() if name.startswith(MACHINE)}
        if failure is None and not (members.hosts or members.waiting or members.holders) and machine != members.machine:
            members.machine = {}  # no replica is left, as after a resume on other hardware
            members.machine_of = ""
        if failure is not None and failure.cause in ABSENT:
            self.drop(worker)
        elif failure is not None:
            problem = f"{worker} on {host} cannot join the all-reduce: {failure.message}"
            self._reject(worker, problem, "Fix that error on the worker")
        elif differing := [
            name.removeprefix(MACHINE) for name, value in members.machine.items() if machine[name] != value
        ]:
            problem = f"{worker} on {host} differs from {members.machine_of} in its {' and '.join(differing)}"
            self._reject(worker, f"{problem}, so their copies of the weights would drift apart", "Use identical nodes")
        else:
            members.machine = machine
            members.machine_of = members.machine_of or f"{worker} on {host}"
            members.waiting[worker] = host

    def admit(self) -> None:
        """Admit all waiting workers. Workers on one host get adjacent ranks, so that a ring crosses each link once."""
        members = self._members
        if members.waiting:
            all_workers = {**members.hosts, **members.waiting}
            members.hosts = dict(sorted(all_workers.items(), key=lambda item: (item[1], len(item[0]), item[0])))
            members.waiting = {}
            members.connected = False
            self._exchange.reduce_s.clear()

    def _reject(self, worker: str, problem: str, fix: str) -> None:
        if not self._refuse(problem, fix):
            self.exclude(worker, problem)

    # -- the group --------------------------------------------------------------------------------------------------

    def request_connect(self) -> Requests:
        members = self._members
        members.generation += 1
        members.measurements_due = 0
        return dict.fromkeys(members.hosts, {"generation": members.generation, "members": list(members.hosts)})  # noqa: RUF024

    def take_connect(self, answers: Sequence[Answer]) -> None:
        """Exclude as few members as it takes for all others to reach each other."""
        members = self._members
        first = answers[0].metrics
        by_rank = [answer.worker for answer in answers]
        hosts = dict(members.hosts)
        pairs = [[by_rank[int(rank)] for rank in name.split(".")[1:]] for name in sorted(first) if "." in name]
        members.connected = not pairs and by_rank == list(hosts)
        while pairs := [pair for pair in pairs if all(worker in members.hosts for worker in pair)]:
            counts = Counter(worker for pair in pairs for worker in pair)
            worst = max(counts, key=lambda worker: (counts[worker], worker not in members.holders, worker))
            source, target = next(pair for pair in pairs if worst in pair)
            problem = f"{source} on {hosts[source]} cannot open a TCP connection to {target} on {hosts[target]}"
            if self._refuse(
                problem, "Allow traffic between the workers' hosts, or set GLOO_SOCKET_IFNAME on each host"
            ):
                return
            self.exclude(worst, problem)

    def request_transfer(self) -> Requests:
        """Pair members that lack the replica with holders, on the same host where possible. Empty if none lacks it."""
        hosts = self._members.hosts
        donors = self.list_holders()
        if len(donors) == len(hosts):
            return {}
        ranks = {worker: rank for rank, worker in enumerate(hosts)}
        requests: dict[str, Mapping[str, Json]] = {}
        supplied: set[str] = set()  # send one copy per host; the next batch distributes it within the host
        for worker in (worker for worker in hosts if worker not in self._members.holders):
            same_host = [donor for donor in donors if hosts[donor] == hosts[worker]]
            if donors and (same_host or hosts[worker] not in supplied):
                donor = (same_host or donors)[0]
                donors.remove(donor)
                supplied.add(hosts[worker])
                requests |= {donor: {"to": ranks[worker]}, worker: {"from": ranks[donor]}}
        return requests

    def check_replicas(self, answers: Sequence[Answer]) -> Answer | None:
        """Keep as holders the members with the right checksum, and return one of their results.

        If it is unknown which is right, drop them all and return None. They then recompute the replica.
        """
        members = self._members
        checksum = self._choose_checksum(answers)
        if checksum is None:
            members.tied = [answer.metrics["checksum"] for answer in answers]
            self._exchange.warn(
                Warn.RECOVERED.text(
                    f"the weights of {', '.join(answer.worker for answer in answers)} differ, and there is no "
                    "majority; recomputing the weights from the last snapshot"
                )
            )
            for answer in answers:
                self.drop(answer.worker)
            return None
        agreeing = [answer for answer in answers if answer.metrics["checksum"] == checksum]
        members.holders = {answer.worker: None for answer in agreeing if answer.worker in members.hosts}
        for answer in agreeing:
            if not answer.metrics.get("copied"):  # a fresh copy matches even on a faulty device
                members.mismatches.pop(answer.worker, None)
        for worker in (answer.worker for answer in answers if answer.metrics["checksum"] != checksum):
            count = members.mismatches.pop(worker, 0) + 1
            if count >= MISMATCHES:
                self.exclude(
                    worker,
                    f"the worker's weights differed from those of the other workers after {count} steps in a row",
                )
            else:
                members.mismatches[worker] = count
                self._exchange.warn(
                    Warn.RECOVERED.text(
                        f"the weights of {worker} differ from those of {agreeing[0].worker}; replacing the weights of "
                        f"{worker} with a new copy"
                    )
                )
        return agreeing[0]

    def _choose_checksum(self, answers: Sequence[Answer]) -> float | None:
        """Return the most frequent checksum. None asks for a second computation, at most once for each tie.

        In a tie, prefer the step's logged checksum, then workers that were not just wrong, then a repeated checksum.
        """
        exchange = self._exchange
        members = self._members
        logged = exchange.log[exchange.applied].checksum if exchange.applied < len(exchange.log) else None
        workers: dict[float, list[str]] = {}
        for answer in answers:
            workers.setdefault(answer.metrics["checksum"], []).append(answer.worker)
        if len(workers) == 1 and logged is None:
            members.tied = []
        scores = {
            checksum: (
                len(names),
                checksum == logged,
                members.mismatches.keys().isdisjoint(names),
                checksum in members.tied,
            )
            for checksum, names in workers.items()
        }
        highest = max(scores.values())
        best = [checksum for checksum, score in scores.items() if score == highest]
        return best[0] if len(best) == 1 or members.tied else None

    def check_before_commit(self, answers: Sequence[Answer]) -> bool:
        """Return whether an all-reduce may be committed. Drop members that computed on wrong weights.

        Members on accelerators report the previous step's checksum here, because they do not wait for a step.
        """
        if len({answer.metrics["checksum"] for answer in answers if "checksum" in answer.metrics}) > 1:
            self.check_replicas(answers)
            for answer in answers:
                if answer.worker not in self._members.holders:
                    self.drop(answer.worker)
            return False
        return True

    # -- slow links -------------------------------------------------------------------------------------------------

    def watch_links(self, reduce_s: float) -> None:
        """Schedule link measurements after the first exchange with new members, or one twice the median time."""
        recent = self._exchange.reduce_s
        members = self._members
        if (not recent or reduce_s > 2 * median(recent)) and len(set(members.hosts.values())) > 2:
            members.measurements_due = MEASUREMENTS
            members.link_rates = {}
            members.probe_bytes = 0
        recent[:] = [*recent, reduce_s][-RECENT_STEPS:]

    def request_measurement(self) -> Requests:
        """Have one member per host send to the next host, since the ring's total time does not identify a slow link."""
        ranks = {host: (rank, worker) for rank, (worker, host) in enumerate(self._members.hosts.items())}
        ring = list(ranks.values())
        return {
            worker: {"from": ring[index - 1][0], "to": ring[(index + 1) % len(ring)][0], "bytes": self._probe_bytes}
            | {"receives_first": index % 2 == 0}
            for index, (_, worker) in enumerate(ring)
        }

    @property
    def _probe_bytes(self) -> int:
        return self._members.probe_bytes or int(min(max(self._exchange.gradient_bytes, PROBE_BYTES[0]), PROBE_BYTES[1]))

    def take_measurement(self, answers: Sequence[Answer]) -> None:
        """Exclude the host with the slowest link if the others would train more samples per second without it."""
        exchange = self._exchange
        members = self._members
        rates = self._members.link_rates
        if not members.connected:
            return
        before = dict(rates)
        for answer in answers:
            host = members.hosts[answer.worker]
            rates[host] = max(rates.get(host, 0.0), answer.metrics.get("bytes_per_s", inf))
        ring = list(rates)
        by_host = {host: max(rates[host], rates[ring[(index + 1) % len(ring)]]) for index, host in enumerate(ring)}
        host = min(by_host, key=by_host.__getitem__)
        fast = max(rates.values())
        on_host = [worker for worker, member_host in members.hosts.items() if member_host == host]
        traffic = 2 * exchange.gradient_bytes * (1 - 1 / len(members.hosts))
        slow_s = traffic / by_host[host]
        extra_s = min(slow_s, exchange.reduce_s[-1]) - traffic / fast
        costly = by_host[host] < fast / 2 and extra_s > exchange.round_s * len(on_host) / len(members.hosts)
        needed = len(members.hosts) - len(on_host) < self._min_workers or set(self.list_holders()) <= set(on_host)
        if costly:
            slowest = min(rates.values())
            if self._probe_bytes < PROBE_S[1] * slowest:
                members.probe_bytes = int(max(2 * self._probe_bytes, PROBE_S[0] * slowest))
            members.measurements_due += rates[host] > RISING * before.get(host, inf)
        members.measurements_due = members.measurements_due - 1 if costly and not needed else 0
        if costly and not needed and not members.measurements_due:
            for worker in on_host:
                why = (
                    f"the network link of {host} carries {by_host[host] / 125e3:,.0f} Mbit/s, while those of other "
                    f"hosts carry {fast / 125e3:,.0f} Mbit/s"
                )
                self.exclude(worker, why)
