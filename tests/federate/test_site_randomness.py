"""A server that repeats a request, with the same seed, never gets the same random numbers from a site."""

import json
from dataclasses import asdict

import pytest
import torch

from ripieno.cluster.forkserver import FORK_SERVER_ENV
from ripieno.trainers import Context, load_task
from ripieno.trainers.model_execution_options import ComputeOptions, LoaderOptions
from ripieno.trainers.rng_seeding import keep_draws_secret
from tests.federate.test_site_join import SitePool, SiteThread, site
from tests.support.drawing_tasks import SAMPLES, take_draws
from tests.support.fork_server import get_fork_server
from tests.support.sites import make_authority

pytestmark = pytest.mark.integration


OWN = {"own_training": [0, 1]}
EVALUATION = {"kind": "evaluate_client", "split": "validation", "step": 1}


@pytest.fixture
def ask_twice(tmp_path):
    certificates = make_authority(tmp_path / "authority", "north")

    def ask_twice(name, params, processes=1, **options):
        """Join a new server, and return what the site draws for each of two equal requests."""
        task = f"tests.support.drawing_tasks:{name}"
        compute = ComputeOptions(**options)
        weights = Context(load_task(task), 0).model({}).weights()
        served = SitePool(tmp_path / "shared", certificates, task, weights=weights, compute=compute)
        joining = SiteThread(site(served, certificates, tmp_path, processes=processes))
        answers = []
        try:
            for number in (1, 2):
                assert served.update(number, round=1, **params).failure is None
                answers.append(take_draws(tmp_path))
        finally:
            served.pool.close()
        assert joining.end() is None
        return answers

    return ask_twice


def require_independent(answers, places):
    values = [value for answer in answers for place in places for value in answer[place]]
    assert len(set(values)) == len(values)


@pytest.mark.parametrize(
    ("task", "params", "options", "places"),
    [
        ("Hooked", {}, {}, ["transform", "loss", "hook"]),
        ("Ordered", {}, {}, ["order"]),
        ("Drawing", {}, {"loader": LoaderOptions(num_workers=2)}, ["transform", "loss"]),
        ("Drawing", EVALUATION, {}, ["transform", "loss"]),
        ("OwnLoop", OWN, {}, ["fit", "transform", "loss"]),
        ("OwnLoop", OWN | EVALUATION, {}, ["evaluate"]),
    ],
    ids=["hook", "order", "loader processes", "evaluation", "fit_client", "evaluate_client"],
)
def test_no_draw_repeats_except_those_that_build_the_data(ask_twice, task, params, options, places):
    answers = ask_twice(task, params, **options) + ask_twice(task, params, **options)
    require_independent(answers, places)
    assert answers[0]["data"] == answers[2]["data"]
    if "kind" not in params:
        assert len({tuple(answer["samples"]) for answer in answers}) == len(answers)


@pytest.mark.parametrize("task", ["Drawing", pytest.param("Ordered", marks=pytest.mark.soak)])
def test_the_processes_of_a_site_share_one_secret_order(ask_twice, monkeypatch, task):
    monkeypatch.setenv(FORK_SERVER_ENV, json.dumps(asdict(get_fork_server())))
    first, second = ask_twice(task, {}, processes=2)
    require_independent([first, second], ["transform", "loss"])
    assert sorted(first["samples"]) == sorted(second["samples"]) == list(range(SAMPLES))
    assert set(first["samples"][:20]) != set(second["samples"][:20])


def test_torchs_secret_state_follows_from_no_integer_seed():
    with keep_draws_secret(torch.device("cpu")):
        guess = torch.Generator().manual_seed(torch.initial_seed())
        drawn = torch.rand(10_000, dtype=torch.float64)
    assert (drawn != torch.rand(10_000, dtype=torch.float64, generator=guess)).all()
    assert drawn.mean() == pytest.approx(0.5, abs=0.03)
