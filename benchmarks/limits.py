"""Every limit of every benchmark. README.md and GOALS.md explain the kinds, with the verdicts.

A limit is never loosened after a measurement. A goal may leave this table only once it is met.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from benchmarks.checks import Check, Figure, Kind, select, select_best
from benchmarks.gpu.results import FAILED, NOT_RUN
from benchmarks.shared_work.cases import OURS, PEER

ACCUMULATED = "DDP, 4 batches of 4"
ONE_BATCH = "DDP, one batch of 16"
SHARDED = "FSDP2, 8 batches of 2"
SLOW_RANK = "DDP, 4 batches of 4, one slow rank"
ONE_SLOW_RANK = "one slow rank"
CHANGING_RANK = ("changes every 2 s", "changes every 4 s", "changes every 30 s")
FULL_TASK = "Task, `quorum: full`"
LONG_TRAININGS = ("Fashion-MNIST long", "MNIST-1D long")
SCALED_TRAININGS = ("ViT, 2,400 steps", "ResNet, 2,400 steps", "ResNet, 12,000 steps")
LARGE_CHECKPOINTS = {"checkpoint, MB": 200}
EMPTY_TRIALS = {"trial, s": 0, "trials": 1000}
LONG_TRIALS = {"trial, s": 10}
SHARED_WORK = (
    ("search", "A long search with five of six blocks frozen", 0.5),
    ("federation", "A long federation with five of six blocks frozen", 0.5),
    ("head", "A one-minute search over a frozen network's head", 0.6),
    ("lora", "A long LoRA search on texts of unequal length", 0.65),
    ("unshared", "A one-minute search with nothing to share", 1.2),
)
WHOLE_STEPS = (
    ("default on one host", ("MLP",), 1.25),
    ("default on one host", ("ResNet", "transformer"), 1.05),
    ("exact all-reduce", ("MLP",), 1.4),
    ("exact all-reduce", ("ResNet", "transformer"), 1.12),
    ("float32 all-reduce", ("MLP",), 1.2),
    ("float32 all-reduce", ("ResNet", "transformer"), 1.05),
)
ALL_REDUCES = ("exact all-reduce", "float32 all-reduce")
OPERATORS = {"MLP": 130, "ResNet": 1360, "transformer": 1000}
EXTRA_WORK = (  # one more pass over float32 parameters would add 4 bytes
    ("exact all-reduce", "read, B/parameter", "bytes read per parameter", 54),
    ("exact all-reduce", "written, B/parameter", "bytes written per parameter", 25),
    ("exact all-reduce", "collectives", "collectives", 15),
    ("exact all-reduce", "peak, B/parameter", "peak bytes per parameter", 6),
    ("float32 all-reduce", "read, B/parameter", "bytes read per parameter", 28),
    ("float32 all-reduce", "written, B/parameter", "bytes written per parameter", 8),
    ("float32 all-reduce", "collectives", "collectives", 7),
    ("float32 all-reduce", "peak, B/parameter", "peak bytes per parameter", 6),
)
GPU_TIMES = (
    ("step time of ResNet-50, GPT-2 and LoRA on a 1B model", ("step-resnet50", "step-gpt2", "step-lora"), 1.03),
    ("step time of an MLP, and of ResNet-18 on 32 pixels", ("step-mlp", "step-resnet18"), 1.15),
    ("time of a trial's epoch", ("trial-cnn", "trial-resnet18"), 1.1),
    ("time of a federated round", ("round-cnn", "round-resnet18"), 1.1),
    ("start to exit of a 7B adapter's training of two minutes", ("adapter",), 1.3),
)
GPU_LOOPS = tuple(case for _, cases, _ in GPU_TIMES for case in cases if case != "adapter")
FIXED_COSTS = (  # half of each ratio at commit 03c58455b
    ("ripieno run", "search", 2.37),
    ("ripieno run", "federate", 1.64),
    ("ripieno.run()", "federate", 2.42),
    ("ripieno submit --local", "federate", 2.97),
)


def divide(column: str, key: str, ours: str, theirs: str, where: Mapping[str, object] | None = None) -> Figure:
    """Return a column of the rows whose `key` is `ours`, over that of the rows where it is `theirs`."""
    return select(column, where, **{key: ours}) / select(column, where, **{key: theirs})


def divide_speed(ours: str, theirs: str, setting: str | tuple[str, ...]) -> Figure:
    """Return one system's tokens/s over another's, on crowded cores."""
    return divide("tokens/s", "system", ours, theirs, {"setting": setting})


def subtract(column: str, key: str, ours: str, theirs: str, where: Mapping[str, object] | None = None) -> Figure:
    """Like `divide`, for the difference."""
    return select(column, where, **{key: ours}) - select(column, where, **{key: theirs})


def subtract_asha(method: str) -> Figure:
    """Return a method's lead in accuracy over each ASHA variant in the long trainings; the worst case counts."""
    plain, tuned = (
        subtract("accuracy %", "method", method, variant, {"setting": LONG_TRAININGS})
        for variant in ("asha", "asha, tuned, with tpe")
    )
    return Figure(lambda rows: [*plain.read(rows), *tuned.read(rows)])


EQUAL_RANKS = select("unbalanced, of the limit", case="equal ranks")
ONE_SLOW = {"case": "one rank 1.5 × slower", "backend": "DDP"}
RAY_TRAIN_LOSS = select("lost, %", system="Ray Train")
COMPLETION = "mean completion / baseline"
FLOWER_S = select("whole, s", model="project", system="Flower")
TUNE_S = select("whole, s", EMPTY_TRIALS, system="Ray Tune")

# fmt: off
CLAIMS = (
    Check("stragglers", "`rebatch` on uneven text: tokens/s over the plain script's",
          select("over plain", script="rebatch", setting=(ACCUMULATED, ONE_BATCH, SHARDED, SLOW_RANK)), "≥", 1.6,
          ("`rebatch=False`", select("over plain", script="balance"))),
    Check("stragglers", "`rebatch`, sharded or without accumulation: tokens/s over `batch_rebalance`'s",
          select("over batch_rebalance", script="rebatch", setting=(ONE_BATCH, SHARDED)), "≥", 1.25,
          ("`rebatch=False`", select("over batch_rebalance", script="balance", setting=(ONE_BATCH, SHARDED)))),
    Check("stragglers", "`balance` with a slow rank: share of the ranks' speed used, over DDP's with equal ranks",
          select("balanced, of the limit", ONE_SLOW) / EQUAL_RANKS, "≥", 0.9,
          ("without `balance`", select("unbalanced, of the limit", ONE_SLOW) / EQUAL_RANKS)),
    Check("stragglers", "The default quorum with a rank that gets a quarter of its core: tokens/s over DDP's",
          divide_speed("Task", "DDP", ONE_SLOW_RANK), "≥", 1.3,
          ("`quorum: full`", divide_speed(FULL_TASK, "DDP", ONE_SLOW_RANK))),
    Check("stragglers", "The same if the slow rank changes every 2, 4 or 30 s",
          divide_speed("Task", "DDP", CHANGING_RANK), "≥", 1.3,
          ("`quorum: full`", divide_speed(FULL_TASK, "DDP", CHANGING_RANK))),
    Check("stragglers", "`train.balance` with a rank that gets a quarter of its core: tokens/s over DDP's without it",
          divide_speed("Task, `balance`", "DDP without the slow rank", ONE_SLOW_RANK), "≥", 1.1,
          ("without `balance`", divide_speed("Task", "DDP without the slow rank", ONE_SLOW_RANK))),
    Check("stragglers", "A stream with one of four ranks 3 × slower: counted batches/s over DDP's",
          divide("batches/s", "stream", "`whole_epochs=False`", "DDP"), "≥", 1.7,
          ("`whole_epochs=True`", divide("batches/s", "stream", "`whole_epochs=True`", "DDP"))),
    Check("backup_workers", "`dynamic` with `aim: loss`: time to a loss over that of one fixed backup worker",
          select("dynamic, s") / select("k=3, s"), "≤", 1.2,
          ("`quorum: full`", select("full, s") / select("k=3, s"))),
    Check("multi_node", "A Task's traffic on the busiest link with four workers, over DDP's",
          divide("busiest link, MB", "system", "Ripieno", "DDP"), "≤", 1.05,
          ("`exchange: central`", divide("busiest link, MB", "system", "Ripieno, central, quorum full", "DDP"))),
    Check("goodput", "Time lost to a worker killed every minute, over Ray Train's",
          select("lost, %", system="Ripieno") / RAY_TRAIN_LOSS, "≤", 0.5,
          ("Ray Train's best run", select("lost, %: from", system="Ray Train") / RAY_TRAIN_LOSS)),
    Check("scheduler", "The default policy if half of the jobs resume: mean completion time over fair share's",
          select(COMPLETION, {"resuming, %": 50}), "≤", 0.8,
          ("no job resumes", select(COMPLETION, {"resuming, %": 0}, scheduler="goodput"))),
    Check("scheduler", "The default policy with elastic jobs of known length: mean completion time over rigid `las`",
          select("of las'", policy="goodput"), "≤", 0.8,
          ("`--policy fifo`", select("of las'", policy="fifo, packed"))),
    Check("federated_simulation", "A Flower project from start to exit: speed over Flower's",
          FLOWER_S / select("whole, s", model="project", system="ripieno, Flower project"), "≥", 1.4,
          ("Flower's best run", FLOWER_S / select("whole, s: from", model="project", system="Flower"))),
    Check("federated_simulation", "DP-SGD with an MLP and a CNN: speed over Opacus's default mode",
          divide("step, ms", "system", "Opacus", "ripieno"), "≥", 1,
          ("one pass per sample", divide("step, ms", "system", "Opacus", "ripieno, one pass per sample"))),
    Check("fedlaw", "`learned_step` over twelve federations: points of accuracy above `fine_tuning`",
          subtract("accuracy %", "rule", "learned_step", "fine_tuning").average(12), "≥", 0.5,
          ("`fedavg`", subtract("accuracy %", "rule", "fedavg", "fine_tuning").average(12)), is_pooled=True),
    Check("fedlaw", "`learned_step` on skewed clients: points of accuracy above FedProx",
          subtract("accuracy %", "rule", "learned_step", "fedavg, proximal 0.01", {"α": 0.1}), "≥", 3,
          ("`fedavg`", subtract("accuracy %", "rule", "fedavg", "fedavg, proximal 0.01", {"α": 0.1}))),
    Check("fedlaw", "`learned_step` on a long tail and in regression: test loss over FedAvg's",
          select("ratio", rule="learned_step", setting="IID", data=("long tail", "regression")), "≤", 1.03,
          ("`fine_tuning`", select("ratio", rule="fine_tuning", setting="IID", data=("long tail", "regression")))),
    Check("method_accuracy", "`geometric_median` with scaled updates: points below FedAvg without an attack",
          select("none", rule="fedavg") - select("x 100", rule="geometric_median"), "≤", 2,
          ("`fedavg`", select("none", rule="fedavg") - select("x 100", rule="fedavg"))),
    Check("search_throughput", "A Tune script with 1,000 empty trials: time to exit over Ray Tune's",
          select("whole, s", EMPTY_TRIALS, system="Ripieno") / TUNE_S, "≤", 0.5,
          ("Ray Tune's best run", select("whole, s: from", EMPTY_TRIALS, system="Ray Tune") / TUNE_S)),
    Check("search_quality", "A supernet, for long trainings: points above the best ASHA variant at equal cost",
          subtract_asha("autohas, supernet"), "≥", 1, ("random search", subtract_asha("random, 2 trainings"))),
    Check("merge_quality", "`regmean_plusplus` on different tasks: relative accuracy above task arithmetic",
          subtract("normalized accuracy", "method", "regmean_plusplus", "task_arithmetic"), "≥", 0.1,
          ("the plain mean", subtract("normalized accuracy", "method", "wise_ft", "task_arithmetic"))),
)

REGRESSION_BOUNDS = (
    *(Check("regressions", f"The program `{program}`: time over the previous release's",
            select("ratio", program=program), "≤", 1.2)
      for program in ("balance", "train", "federate", "search")),
    Check("result_checks", "The checks of a result: time added to a run of a minute, %",
          select("of a minute, %: to"), "≤", 2),
    *(Check("step_overhead", f"A step with the {system}: {text}, above DDP's",
            subtract(column, "system", system, "DDP"), "≤", limit)
      for system, column, text, limit in EXTRA_WORK),
    *(Check("step_overhead", f"A step with either all-reduce: operators for the {model}",
            select("operators", system=ALL_REDUCES, model=model), "≤", limit)
      for model, limit in OPERATORS.items()),
    Check("step_overhead", "A step with either all-reduce: waits for the device",
          select("waits", system=ALL_REDUCES), "≤", 2),
    Check("gpu", "Cases on a GPU that failed or were not run",
          Figure(lambda rows: [sum(row["result"] in (FAILED, NOT_RUN) for row in rows)]), "≤", 0),
)

GOALS = (
    # GPUs
    *(Check("gpu", f"On a GPU, over a plain loop: {text}", select("time ratio", case=cases), "≤", limit)
      for text, cases, limit in GPU_TIMES),
    Check("gpu", "On a GPU, over a plain loop: peak GPU memory", select("memory ratio", case=GPU_LOOPS), "≤", 1.1),
    # Scripts
    Check("goodput", "A script's periodic checkpoints: share of the time, %", select("saving, %"), "≤", 2),
    Check("goodput", "A script's periodic checkpoints: further host memory over a rank's state",
          select("more memory / state"), "≤", 1),
    Check("goodput", "A script's audits: share of the time, %", select("auditing, %"), "≤", 1),
    Check("goodput", "A script's audit with 10 GB of data in memory: seconds", select("an audit, s"), "≤", 2),
    Check("stragglers", "The default quorum if the slow rank changes: tokens/s over the best fixed k's",
          divide_speed("Task", "Task, k = 1", CHANGING_RANK), "≥", 0.95),
    Check("stragglers", "The same over DDP's", divide_speed("Task", "DDP", CHANGING_RANK), "≥", 1.6),
    Check("stragglers", "The default quorum with equal ranks: tokens/s over `full`'s",
          divide_speed("Task", FULL_TASK, "equal ranks"), "≥", 0.97),
    Check("stragglers", "`rebatch`, DDP with accumulation: tokens/s over `batch_rebalance`'s",
          select("over batch_rebalance", script="rebatch", setting=ACCUMULATED), "≥", 0.97),
    Check("stragglers", "`rebatch` with a slow rank: tokens/s over the plain script's",
          select("over plain", script="rebatch", setting=SLOW_RANK), "≥", 2.3),
    Check("stragglers", "`rebatch` with a slow rank: tokens/s over `batch_rebalance`'s",
          select("over batch_rebalance", script="rebatch", setting=SLOW_RANK), "≥", 1.25),
    Check("stragglers", "`rebatch` with equal lengths and ranks: tokens/s over the plain script's",
          select("over plain", script="rebatch", setting="equal lengths and ranks"), "≥", 0.98),
    Check("stragglers", "`rebatch`: peak memory over the plain script's",
          select("memory over plain", script="rebatch"), "≤", 1.05),
    Check("stragglers", "`balance` at 4,096 ranks: CPU time per step, ms", select("CPU, ms", ranks=4096), "≤", 10),
    Check("stragglers", "`balance` with short random pauses: speed over DDP's",
          select("gain", case="short random pauses"), "≥", 0.98),
    # Training
    Check("multi_node", "A Task's traffic on the busiest link in short runs of two to eight workers, over DDP's",
          select("Ripieno / DDP"), "≤", 1.05),
    *(Check("step_overhead", f"A Task's whole step over DDP's, {system}: {' and '.join(models)}",
            select("step / DDP", system=system, model=models), "≤", limit)
      for system, models, limit in WHOLE_STEPS),
    Check("step_overhead", "A step's overhead with four workers, over DDP's",
          select("ours / DDP", processes=4), "≤", 0.6),
    Check("step_overhead", "A step's overhead with two workers, over DDP's",
          select("ours / DDP", processes=2), "≤", 1.5),
    Check("step_overhead", "A step's overhead with an all-reduce, over DDP's", select("collective / DDP"), "≤", 1.5),
    Check("step_overhead", "The same over a bare loop's", select("collective / bare"), "≤", 1.5),
    Check("gangs", "A step of `trainer: ddp`, over the plain loop's",
          select("step / baseline", {"started by": "torchrun"}, trainer="ddp"), "≤", 1.03),
    Check("gangs", "Start-up of a worker with two processes, over Ray Train's",
          select("start-up / baseline", {"started by": "Ray Train"}), "≤", 0.2),
    Check("start_up", "Seconds that the copy of 2,000 source files adds to a start",
          select("copy, s", {"copied by": "Ripieno"}), "≤", 0.5),
    Check("start_up", "From `submit` to the first step on a warm cluster, over Ray Train's time",
          divide("first round, s", "system", "ripieno submit, warm cluster", "Ray Train, warm cluster"), "≤", 0.333),
    Check("start_up", "Seconds that a GPU is idle between two queued commands", select("idle, s"), "≤", 3),
    Check("csv_reading", "CPU time of reading a CSV file of 100 MB, over pyarrow's", select("ratio", MB=100), "≤", 2),
    *(Check("start_up", f"Fixed CPU time of `{verb}` through `{command}`, over a plain loop's",
            select("over plain", command=command, verb=verb), "≤", limit) for command, verb, limit in FIXED_COSTS),
    Check("data_loading", "Steps/s with slow reads, over a DataLoader loop's", select("ratio"), "≥", 0.95),
    Check("tracking", "Steps/s with MLflow, over those without", select("on / off"), "≥", 0.97),
    Check("backup_workers", "The default quorum with unequal batches: samples/s over `full`'s",
          select("speed"), "≥", 0.97),
    Check("backup_workers", "`dynamic`: time to a loss over the best fixed k's",
          select("ratio", setting=(*"ABCDEF", "CNN")), "≤", 1.12),
    Check("backup_workers", "The same near the noise floor", select("ratio", setting="noise"), "≤", 1),
    Check("backup_workers", "`dynamic` with Pareto delays: speed over `full`'s",
          select("full", {"round trips": "Pareto"}) / select("dynamic", {"round trips": "Pareto"}), "≥", 3),
    Check("compression", "Points of accuracy lost to a codec",
          select("points lost", compression=("int8", "int4", "top_k", "subspace")), "≤", 0.5),
    *(Check("peak_memory", f"A worker's peak on its {where}: at ten times the count, over that at the usual one",
            divide(f"{where}, copies", "scale", "ten times", "usual", {"process": "worker"}), "≤", 1.2)
      for where in ("GPU", "GPU and host")),
    *(Check("peak_memory", f"A worker's peak on its {where}, over that of plain transformers with peft",
            select(f"{where}, over plain", process="worker"), "≤", 1.15) for where in ("GPU", "GPU and host")),
    Check("peak_memory", "The engine's peak memory at ten times the trials, clients or sources, over the usual",
          select("growth"), "≤", 1.2),
    Check("peak_memory", "The engine's peak in a search, a merge and a federation of DistilBERT, GiB",
          select("engine, GiB"), "≤", 4),
    Check("peak_memory", "The error of `--check`'s estimate of the engine's tensors, %",
          select("error of the estimate, %"), "≤", 20),
    # Federated learning
    Check("federated_simulation", "Clients/s with the MLP, over pfl-research's",
          divide("clients/s", "system", "ripieno", "pfl-research", {"model": "mlp"}), "≥", 1.25),
    Check("federated_simulation", "Clients/s with the CNN, over pfl-research's",
          divide("clients/s", "system", "ripieno", "pfl-research", {"model": "cnn"}), "≥", 1.05),
    Check("federated_simulation", "Clients/s of a Flower client, over Flower's",
          divide("clients/s", "system", "ripieno, Flower app", "Flower"), "≥", 2),
    Check("federated_simulation", "DP-SGD: memory over that of Opacus's default mode",
          divide("memory, MB", "system", "ripieno", "Opacus"), "≤", 1.25),
    Check("federated_simulation", "DP-SGD: relative distance of a clipped sum from a plain loop's",
          select("error", system="ripieno"), "≤", 1e-5),
    Check("federated_simulation", "DP-SGD: speed over Opacus's ghost clipping",
          divide("step, ms", "system", "Opacus, ghost clipping", "ripieno"), "≥", 1),
    Check("fedlaw", "`learned_step` in each federation: points behind the best rule",
          select_best("accuracy %") - select("accuracy %", rule="learned_step"), "≤", 2),
    *(Check("fedlaw", f"`learned_step`: test loss at round {mark} over FedAvg's",
            select(f"ratio at {mark}", rule="learned_step"), "≤", 1.03) for mark in (10, 30, 200)),
    Check("fedlaw", "`learned_step` on small data: the worst seed's test loss over FedAvg's",
          select("worst seed", rule="learned_step"), "≤", 1.15),
    Check("fedlaw", "`learned_step` on imbalanced data and in regression: test loss over FedAvg's",
          select("ratio", rule="learned_step"), "≤", 1.03),
    Check("fedlaw", "`learned_step` with all clients: points above FedAvg with server momentum",
          subtract("accuracy %", "rule", "learned_step", "fedavg, server momentum", {"clients a round": 20}), "≥", 0),
    Check("fedlaw", "`learned_step`: points above `server_steps`",
          subtract("accuracy %", "rule", "learned_step", "server_steps"), "≥", -1),
    Check("fedlaw", "`fedawa`: points above FedAvg", subtract("accuracy %", "rule", "fedawa", "fedavg"), "≥", 0),
    # Search
    Check("search_throughput", "A Tune script with empty trials: trials/s over Ray Tune's",
          divide("trials/s", "system", "Ripieno", "Ray Tune", EMPTY_TRIALS), "≥", 10),
    Check("search_throughput", "The same script: time to exit over Ray Tune's",
          divide("whole, s", "system", "Ripieno", "Ray Tune", EMPTY_TRIALS), "≤", 0.35),
    Check("search_throughput", "A Tune script with trials of 10 s: time to exit over Ray Tune's",
          divide("whole, s", "system", "Ripieno", "Ray Tune", LONG_TRIALS), "≤", 1),
    Check("search_throughput", "A Tune script with checkpoints of 200 MB: time to exit over Ray Tune's",
          divide("whole, s", "system", "Ripieno", "Ray Tune", LARGE_CHECKPOINTS), "≤", 1),
    Check("search_throughput", "The same script: most checkpoints of a trial on disk",
          select("checkpoints per trial", LARGE_CHECKPOINTS, system="Ripieno"), "≤", 3),
    Check("search_throughput", "The same script: the engine's MB above those without checkpoints",
          select("peak, MB", LARGE_CHECKPOINTS, system="Ripieno") - select("peak, MB", {"checkpoint, MB": 0}),
          "≤", 100),
    Check("search_reading", "`show` of an unfinished search with 20,000 trials, s",
          select("show, s", trials=20_000), "≤", 3),
    Check("search_reading", "The same after start-up, s",
          select("show, s", trials=20_000) - select("start-up, s", trials=20_000), "≤", 1),
    Check("search_reading", "Its resume until the first trial, s", select("resume, s", trials=20_000), "≤", 30),
    *(Check("shared_work", f"{text}: CPU time over the peer's",
            select("over the peer", case=case, system=OURS), "≤", limit)
      for case, text, limit in SHARED_WORK),
    Check("shared_work", "Trying to share where nothing can be: added CPU time, %", select("added, %"), "≤", 3),
    Check("shared_work", "The same work's accuracy: points from the peer's, in either direction",
          Figure(lambda rows: [*map(abs, subtract("accuracy, %", "system", OURS, PEER).read(rows))]), "≤", 5),
    Check("table_size", "A table with ten times the cells: CPU time over that of the small one",
          divide("CPU, s", "size", "large", "small"), "≤", 10),
    Check("table_size", "The same for the engine's memory", divide("peak, MB", "size", "large", "small"), "≤", 1.2),
    Check("outcome_log", "Storing outcomes: share of a run's time, %", select("time, %"), "≤", 2),
    Check("outcome_log", "Storing outcomes: added disk space, %", select("disk, %"), "≤", 20),
    Check("tracking", "MLflow's lag behind 64 trials, s", select("longest lag, s", trials=64), "≤", 15),
    Check("search_throughput", "Empty trials per second of a Task",
          select("trials/s", system="Ripieno", method=("random", "asha"), slots=8, trials=10_000), "≥", 5000),
    Check("search_quality", "AutoHAS on transformers' models: points above tuned ASHA",
          subtract("accuracy %", "method", "autohas, supernet", "asha, tuned, with tpe", {"model": ("ViT", "ResNet")}),
          "≥", 0),
    Check("search_quality", "The same above a uniformly scaled model at equal cost",
          subtract("accuracy %", "method", "autohas, supernet", "uniformly scaled, trained twice as long",
                   {"model": ("ViT", "ResNet")}), "≥", 0),
    Check("search_quality", "AutoHAS within one training: points above uniform scaling at equal CPU time",
          subtract("accuracy %", "method", "autohas", "uniformly scaled", {"training": SCALED_TRAININGS}), "≥", -1),
    Check("search_quality", "The same for the ResNet at 12,000 steps",
          subtract("accuracy %", "method", "autohas", "uniformly scaled", {"training": "ResNet, 12,000 steps"}),
          "≥", 1),
    *(Check("search_quality", f"AutoHAS's default in a space of layer types, {setting}: accuracy, %",
            select("accuracy %", method="autohas, supernet", setting=setting), "≥", before)
      for setting, before in zip(LONG_TRAININGS, (84.9, 96.1), strict=True)),
    # Merging
    Check("merge_speed", "`uniform`: speed over mergekit's", select("times faster", method="uniform"), "≥", 3),
    Check("merge_speed", "`task_arithmetic` and `model_stock`: speed over mergekit's",
          select("times faster", method=("task_arithmetic", "model_stock")), "≥", 2),
    Check("merge_speed", "`dare_ties`: speed over mergekit's", select("times faster", method="dare_ties"), "≥", 5),
    *(Check("merge_quality", f"An ensemble of twelve fine-tunes of MiniLM: points of accuracy above {text}",
            subtract("accuracy %", "method", "ensemble", baseline, {"case": "trials"}), "≥", 0.5)
      for baseline, text in (("best trial", "the best trial"), ("one long fine-tune", "one long fine-tune"))),
    # Scheduling and scale
    Check("scheduler", "The default policy if 10 % of the jobs resume: mean completion time over fair share's",
          select(COMPLETION, {"resuming, %": 10}), "≤", 1),
    Check("scheduler", "The same if all jobs resume", select(COMPLETION, {"resuming, %": 100}), "≤", 0.65),
    Check("scheduler", "The default policy if some jobs resume: longest wait over fair share's",
          select("longest wait / baseline", {"resuming, %": (10, 50, 100)}), "≤", 1),
    Check("scheduler", "The default policy: GPU time lost to preemptions, %",
          select("GPU time lost, %", scheduler="goodput"), "≤", 1),
    Check("scheduler", "A decision for 10,000 jobs: 99th percentile, ms",
          select("p99, ms", {"jobs and GPUs": 10_000}, policy=("fifo", "backfill", "las", "goodput")), "≤", 50),
    Check("scheduler", "`goodput` with unknown durations at load 1.5: completion time over Pollux's",
          select("of Pollux's", load=1.5, policy="goodput, durations unknown"), "≤", 0.985),
    Check("controller_load", "A queued Ray job: time to its first line over that of `ray start` and `ray job submit`",
          divide("first line, s", "system", "ray job submit to the controller", "ray start, then ray job submit"),
          "≤", 1.2),
    Check("controller_load", "1,000 waiting Ray jobs: processes that they start",
          select("new processes", {"waiting jobs": 1000}), "≤", 0),
    Check("controller_load", "The same jobs: added memory, MB", select("added, MB", {"waiting jobs": 1000}), "≤", 100),
    Check("controller_load", "Seconds that confinement adds to a start", select("added, s"), "≤", 0.15),
    Check("scalability", "Cost per item of a loop, such as a searcher's trials: at its largest size over its smallest",
          select("growth"), "≤", 1.5),
)
# fmt: on

LIMITS: Mapping[Kind, Sequence[Check]] = {"claim": CLAIMS, "regression bound": REGRESSION_BOUNDS, "goal": GOALS}
