"""A server and its sites, each a process with its own data, on loopback over mutual TLS, killed by real signals."""

from __future__ import annotations

import signal
from collections.abc import Mapping
from contextlib import ExitStack
from pathlib import Path

import pytest
import yaml

from ripieno.orchestrator.records.summary.run_outcome_file import load_outcome
from tests.runs.test_kill_and_resume import PATIENCE_S, RUN, family, have_exited, require_ended_as_its_replay, until
from tests.support.blocking_sites import BlockingSites
from tests.support.faulty_tcp_proxy import Proxy
from tests.support.forked_command import Command

pytestmark = pytest.mark.e2e


SITES = ("north", "south", "west")
ROUNDS = 4


@pytest.mark.timeout(600)  # it takes 36 s of CPU, and machines may be busy
def test_weights_equal_the_replay_after_sites_and_server_are_killed(ray_cluster: str, tmp_path: Path) -> None:
    options = "aggregation: {learned_step: {steps: 2}}\n      compression: int8"
    stage = BlockingSites(tmp_path, ray_cluster, RUN, SITES, ROUNDS, options)
    stage.hold("west")
    with ExitStack() as stack:
        server = stack.enter_context(stage.serve())
        sites = {site: stack.enter_context(stage.join(site)) for site in SITES}

        until(lambda: stage.held("west"), server)
        until(lambda: sorted(stage.answered("update")) == ["north", "south"], server)
        sites["west"].close()  # in mid-round
        stage.hold("south")
        stage.release("west")
        sites["west"] = stack.enter_context(stage.join("west"))

        until(lambda: stage.held("south"), server)
        until(lambda: {"north", "west"} <= set(stage.answered("update")[2:]), server)
        before = stage.answered("update")
        stage.reissue_certificates()  # sites reconnect with these new certificates
        kill(server)  # in mid-round
        assert load_outcome(stage.state / RUN) is None

        resume_to_the_end(stage, sites, stack)
        for site in sites.values():
            assert "left: the engine" in site.read_output()
    after = stage.answered("update")
    assert after[: len(before)] == before
    assert after.count("north") == ROUNDS, "journaled rounds are not repeated"
    require_ended_as_its_replay(stage.state)


@pytest.mark.timeout(600)
def test_secure_aggregation_survives_killing_a_site_and_the_server(ray_cluster: str, tmp_path: Path) -> None:
    """Both are killed while a site masks its update, and the server resumes with the results that it had."""
    names = (*SITES, "east")
    stage = BlockingSites(
        tmp_path, ray_cluster, RUN, names, ROUNDS, "aggregation: fedavg\n      secure_aggregation: true"
    )
    stage.hold("west")
    with ExitStack() as stack:
        server = stack.enter_context(stage.serve())
        sites = {site: stack.enter_context(stage.join(site)) for site in names}

        until(lambda: stage.held("west"), server)
        until(lambda: len(stage.answered("masked")) == len(names) - 1, server)
        sites["west"].close()
        stage.hold("south")
        stage.release("west")
        sites["west"] = stack.enter_context(stage.join("west"))

        until(lambda: stage.held("south"), server)
        until(lambda: len(stage.answered("masked")) == 2 * (len(names) - 1), server)
        kill(server)

        resume_to_the_end(stage, sites, stack)
        for site in sites.values():
            assert "failed" not in site.read_output(), "a site can answer repeated requests"
    require_ended_as_its_replay(stage.state)


@pytest.mark.soak
@pytest.mark.parametrize(
    ("options", "local"),
    [
        (
            "aggregation: scaffold, evaluate_clients: {split: test}",
            "decay: 0.9, steps: 2, optimizer: {name: sgd, lr: 0.1}",
        ),
        ("aggregation: {fedbuff: {buffer: 2}}", "clip_norm: 1, learning_rate_schedule: {name: StepLR, step_size: 1}"),
        ("aggregation: fedavg", "privacy: {noise_multiplier: 2}, steps: 1"),
    ],
    ids=["scaffold", "fedbuff", "dp-sgd"],
)
def test_sites_that_accept_a_spec_refuse_nothing_of_its_run(ray_cluster, tmp_path, options, local):
    stage = BlockingSites(tmp_path, ray_cluster, RUN, SITES[:2], ROUNDS, "")
    spec = yaml.safe_load(stage.spec.read_text())
    spec["federate"] |= yaml.safe_load(f"{{{options}, local: {{{local}}}}}")
    stage.spec.write_text(yaml.safe_dump(spec))
    with stage.serve() as server, stage.join("north") as north, stage.join("south") as south:
        for command in (server, north, south):
            assert command.wait(PATIENCE_S) == 0, command.read_output()
            assert "refused" not in command.read_output()
            assert "failed:" not in command.read_output()
    assert len(stage.answered("update")) >= 2 * ROUNDS
    require_ended_as_its_replay(stage.state)


def resume_to_the_end(stage: BlockingSites, sites: Mapping[str, Command], stack: ExitStack) -> None:
    """Resume a killed server. The site "south" answers only after all sites have reconnected."""
    resumed = stack.enter_context(stage.resume())
    until(lambda: all("reconnected" in site.read_output() for site in sites.values()), resumed)
    stage.release("south")
    for command in (resumed, *sites.values()):
        assert command.wait(PATIENCE_S) == 0, command.read_output()


def kill(server: Command) -> None:
    processes = family(server.pid)
    server.send_signal(signal.SIGKILL)
    until(lambda: have_exited(processes))


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_a_run_ends_whatever_happens_to_its_server_and_sites(ray_cluster: str, tmp_path: Path) -> None:
    """The server is killed before the first round, during one, while it sends a model, and after the last.

    Two sites are killed and return, one is frozen, and one loses its connection during an upload.
    """
    names = (*SITES, "east", "centre")
    stage = BlockingSites(tmp_path, ray_cluster, RUN, names, ROUNDS, "aggregation: fedavg")
    with ExitStack() as stack:
        proxy = Proxy(stage.address)
        stack.callback(proxy.close)

        def joined(site: str) -> Command:
            return stack.enter_context(stage.join(site, proxy.address if site == "centre" else ""))

        def resumed(server: Command) -> Command:
            kill(server)
            return stack.enter_context(stage.resume())

        server = stack.enter_context(stage.serve())
        until(lambda: "listening on" in server.read_output(), server)
        server = resumed(server)

        stage.hold("north")
        sites = {site: joined(site) for site in names}
        until(lambda: stage.held("north"), server)
        until(lambda: len(stage.answered("update")) == len(names) - 1, server)
        for site in ("west", "east"):
            sites[site].close()
        sites["south"].send_signal(signal.SIGSTOP)
        server = resumed(server)
        sites |= {site: joined(site) for site in ("west", "east")}
        sites["south"].send_signal(signal.SIGCONT)
        proxy.break_reply(delivered=False)
        stage.release("north")

        until(lambda: len(stage.answered("update")) >= 2 * len(names), server)
        server = resumed(server)
        until(lambda: len(stage.answered("update")) >= ROUNDS * len(names) - 1, server)
        server = resumed(server)
        assert server.wait(PATIENCE_S) == 0, server.read_output()
        for site in sites.values():
            assert site.wait(PATIENCE_S) == 0, site.read_output()
    require_ended_as_its_replay(stage.state)


@pytest.mark.soak
@pytest.mark.timeout(900)
def test_many_sites_take_part_from_one_machine(ray_cluster: str, tmp_path: Path) -> None:
    """Each site takes 65 MB. 200 sites, which need 13 GB, have also passed."""
    names = [f"site-{number}" for number in range(50)]
    stage = BlockingSites(tmp_path, ray_cluster, RUN, names, 2, "aggregation: fedavg")
    with ExitStack() as stack:
        server = stack.enter_context(stage.serve())
        sites = [stack.enter_context(stage.join(site)) for site in names]
        assert server.wait(4 * PATIENCE_S) == 0, server.read_output()
        assert all(site.wait(PATIENCE_S) == 0 for site in sites)
    assert sorted(stage.answered("update")) == sorted(2 * names)
    require_ended_as_its_replay(stage.state)
