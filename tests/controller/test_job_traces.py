"""Job traces: simulations that can be checked by hand, and the reading of trace files."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from ripieno.orchestrator.controller.scheduling import POLICIES, Fifo, Goodput, Las
from ripieno.orchestrator.controller.simulator.job_trace_csv import read_trace
from ripieno.orchestrator.controller.simulator.trace_simulation import START_S, Arrival, JobOutcome, simulate_trace
from tests.cli.test_commands import ripieno

FIRST, WIDE, SMALL = (
    Arrival("first", "", 0.0, 4, 570.0),
    Arrival("wide", "", 10.0, 9, 270.0),
    Arrival("small", "", 70.0, 1, 30.0),
)


def test_waiting_order_and_waiting_times() -> None:
    """Decisions are made every 60 s, and a start takes 30 s."""
    assert simulate_trace([FIRST, WIDE, SMALL], Fifo(), 2, 4).outcomes == [
        JobOutcome(FIRST, 60.0, 660.0, 0),
        JobOutcome(WIDE, 650.0, 950.0, 0),  # it gets all 8 GPUs
        JobOutcome(SMALL, 890.0, 950.0, 0),
    ]
    small = simulate_trace([FIRST, WIDE, SMALL], Las(), 2, 4).outcomes[0]
    assert small == JobOutcome(SMALL, 50.0, 110.0, 0), "it is backfilled ahead of the job that does not fit"


def test_a_preempted_job_loses_only_its_start_up_time() -> None:
    long, urgent = Arrival("long", "", 0.0, 1, 2 * 86400.0), Arrival("short", "", 60_000.0, 1, 60.0)
    short, late = simulate_trace([long, urgent], Las(), 1, 1, resuming=1.0).outcomes
    assert (short.took_s < 3 * 60, late.stopped) == (True, 1)
    assert late.took_s == 60.0 + 2 * START_S + long.duration_s + 120.0  # for two cycles the other one had it
    assert [job.stopped for job in simulate_trace([long, urgent], Las(), 1, 1).outcomes] == [0, 0], "it cannot resume"


def test_the_cost_of_failures_matches_their_rate() -> None:
    jobs = [Arrival(str(number), "", 0.0, 8, 360_000.0) for number in range(64)]  # each 100 h on 8 GPUs
    healthy, faulty = (
        simulate_trace(jobs, Fifo(), 64, 8, failure_h=hours, resuming=1.0) for hours in (float("inf"), 0.5)
    )
    lost_s = sum(job.took_s for job in faulty.outcomes) - sum(job.took_s for job in healthy.outcomes)
    assert lost_s / 45.0 == pytest.approx(64 * 100 / (0.5 * 1024 / 8), rel=0.3)


@given(st.sampled_from(sorted(POLICIES)), st.lists(st.tuples(st.integers(0, 9), st.integers(1, 9), st.integers(0, 9))))
def test_every_job_ends_once_and_not_too_early(policy: str, drawn: list[tuple[int, int, int]]) -> None:
    arrivals = [
        Arrival(str(n), "ab"[n % 2], 100.0 * at, gpus, 500.0 * lasts)
        for n, (at, gpus, lasts) in enumerate(sorted(drawn))
    ]
    simulated = simulate_trace(arrivals, POLICIES[policy](), 2, 4, shares={"a": 1.0, "b": 1.0})
    assert sorted(job.arrival for job in simulated.outcomes) == sorted(arrivals)
    for job in simulated.outcomes:
        assert job.took_s >= job.waited_s + START_S * (1 + job.stopped) + job.arrival.duration_s - 1e-6
    assert all(moment.used <= 8 for moment in simulated.moments)


def test_users_at_their_fair_share_are_treated_equally() -> None:
    """Ann's jobs are as many as ben's and ten times as long."""
    arrivals = [
        Arrival(f"{user}{n}", user, 0.0, 1, lasts_s)
        for n in range(16)
        for user, lasts_s in (("ann", 5e3), ("ben", 5e2))
    ]
    alone, shared = (
        simulate_trace(arrivals, Goodput(), 1, 8, shares=shares).fairness for shares in ({}, {"ann": 1.0, "ben": 1.0})
    )
    assert alone < shared > 0.95


def test_a_trace_gives_a_table_and_a_plot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    (tmp_path / "trace.csv").write_text(
        "user,timestamp,duration,num_gpus\n"
        "ann,2017-10-09 07:02:00,600,4\nben,2017-10-09 07:01:00,60,0\nann,2017-10-09 07:01:00,60,2\n"
    )
    code, out, _ = ripieno("controller", "simulate", "--trace", "trace.csv", "--nodes", "1x4", "--policy", "fifo")
    assert code == 0
    assert out.splitlines()[1].split()[:2] == ["fifo", "0:07:30"]
    assert (tmp_path / "cluster.png").stat().st_size > 10_000


@pytest.mark.parametrize(
    "text",
    [
        "\ufeffSubmitted;Duration;GPUs;VC\r\n60;30;4;a\r\n;;;\r\n0;20;1;b\r\n",
        "submitted\tduration\tgpus\tuser\n60\t30\t4.0\ta\n  \n0\t20\t1.0\tb\n",
        "submitted, duration, gpus, user\n60, 30, 4, a\n0, 20, 1, b\n",
    ],
)
def test_a_trace_is_read_as_spreadsheets_write_it(text: str, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(text, encoding="utf-8", newline="")
    assert read_trace(tmp_path / "t.csv") == [Arrival("1", "b", 0.0, 1, 20.0), Arrival("0", "a", 60.0, 4, 30.0)]


@pytest.mark.parametrize(
    ("header", "first", "second"),
    [
        ("submitted;duration_s", "1772359200000;1,5", "1772380800000;20"),
        ("submitted;duration_ms", "1772359200000000;1500", "1772380800000000;20000"),
        ("submitted_days;duration", "46082,25;1,5", "46082,5;20"),
        ("submitted;duration", "01.03.2026 10:00;1,5", "01.03.2026 16:00;20"),
        ("submitted;duration", "3/12/2026 10:00 PM;1.5", "3/13/2026 4:00 AM;20"),
        ("submitted;duration", "12/03/2026 22:00:00;1.5", "13/03/2026 04:00:00;20"),
        ("submitted;duration", "2026-03-01T10:00:00+01:00;1.5", "2026-03-01 15:00:00 UTC;20"),
    ],
)
def test_times_are_read_in_their_unit_and_format(header: str, first: str, second: str, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(f"Jobs\n{header};gpus;user\n{first};8;jürgen\n{second};1;b\n", encoding="cp1252")
    arrivals = read_trace(tmp_path / "t.csv", "cp1252")
    assert arrivals == [Arrival("0", "jürgen", 0, 8, 1.5), Arrival("1", "b", 6 * 3600, 1, 20)]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("", "empty"),
        ("when,duration,gpus\n0,5,1\n", "no column submitted"),
        ("time,duration,gpus\n", "no jobs"),
        ("time,duration,gpus\n0,5,1\n1,5,1\nnoon,5,1\n", "line 4 has 'noon'"),
        ("time,duration,gpus\n2026-03-01,5,1\nnoon,5,1\n", "line 3: time is 'noon'"),
        ("time,duration,gpus\n0,-5,1\n", "line 2: duration is -5"),
        ("time,duration,gpus\n0,5,1\n,5,1\n", "line 3: time is empty"),
        ("time,duration,gpus\n0,5,0.5\n", "line 2: gpus is 0.5"),
        ("time,duration,gpus,user\n0,1,200,8,ann\n", "line 2 has 5 cells"),
        ("time,duration,gpus\n1772359200000,600,8\n", "line 2: duration is 600"),
        ("time,duration,gpus\n46082.25,600,8\n", "submitted_days"),
        ("time,duration,gpus\n1/3/2026 10:00,600,8\n", "line 2: time is '1/3/2026 10:00'"),
        ("time,duration,gpus\n2026-03-01T10:00Z,1,1\n2026-03-01T11:00,1,1\n", "line 3"),
    ],
)
def test_an_invalid_trace_file_is_rejected(text: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "t.csv").write_text(text)
    code, _, error = ripieno("controller", "simulate", "--trace", str(tmp_path / "t.csv"), "--nodes", "1x4")
    assert (code, expected in error.replace("\n", " ")) == (2, True), error
