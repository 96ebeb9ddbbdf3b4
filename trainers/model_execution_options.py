"""Options that apply to every model pass of a worker process, whatever the verb. Importing them needs no torch."""

from __future__ import annotations

from typing import Annotated, Any, Literal, TypeAlias

from msgspec import Meta, Struct

Precision: TypeAlias = Literal["float32", "bfloat16", "float16"]

_PATTERNS = "as name patterns such as `*.weight`. Default: all trainable parameters with 2 or more dimensions"

CONFIGURED = "configure_optimizers"
"""As the name of an optimizer or a scheduler: the one that the task configures itself."""


class LoaderOptions(Struct, frozen=True, kw_only=True):
    """Parallel data loading. Samples, their order and random transforms do not depend on these options."""

    num_workers: Annotated[
        int,
        Meta(
            ge=0,
            le=256,
            description="data-loading processes per worker process, like a DataLoader's num_workers. With 0, "
            "batches are loaded between steps",
        ),
    ] = 0
    prefetch_factor: Annotated[int, Meta(ge=1, le=64, description="batches loaded ahead per loader process")] = 2
    pin_memory: Annotated[
        bool,
        Meta(
            description="on a GPU, copy loaded batches to pinned memory in the background, like a DataLoader's "
            "pin_memory. Applies only if num_workers is above 0"
        ),
    ] = True

    @property
    def depth(self) -> int:
        """Number of batches loaded ahead."""
        return self.num_workers * self.prefetch_factor


class CompileOptions(Struct, frozen=True, kw_only=True):
    """Arguments of `torch.compile`."""

    backend: Annotated[Literal["inductor", "aot_eager", "eager"], Meta(description="the compiler backend")] = "inductor"
    mode: (
        Annotated[
            Literal["default", "max-autotune-no-cudagraphs"], Meta(description="the inductor backend's tuning mode")
        ]
        | None
    ) = None
    dynamic: (
        Annotated[
            bool,
            Meta(
                description="compile for variable input shapes. Default: compile for fixed shapes first, and for "
                "variable ones once a shape changes"
            ),
        ]
        | None
    ) = None
    fullgraph: Annotated[bool, Meta(description="fail at a graph break")] = False


class ProfileOptions(Struct, frozen=True, kw_only=True):
    """The training steps that `torch.profiler` records. Each worker process counts its own steps from 1."""

    start: Annotated[int, Meta(ge=1, le=1_000_000_000, description="first recorded step")] = 5
    steps: Annotated[int, Meta(ge=1, le=1_000, description="number of recorded steps")] = 3
    memory: Annotated[bool, Meta(description="also record allocations and tensor shapes")] = False


class SparseOptions(Struct, frozen=True, kw_only=True):
    """Dynamic sparse training: most weights are zero, and the set of active ones changes."""

    density: Annotated[
        float,
        Meta(
            gt=0, lt=1, description="fraction of the weights in `sparse.parameters` that is active (not masked to zero)"
        ),
    ] = 0.1
    grow: Annotated[
        Literal["gradient", "random", "momentum", "exploration"],
        Meta(
            description="how a mask update chooses the weights to activate. `gradient` takes the largest gradients "
            "(RigL), and `random` chooses at random (SET). `momentum` takes the largest momentum, and "
            "can move active weights between layers (sparse momentum). `exploration` is like `gradient`, "
            "but favors weights that were rarely active (DST-EE)"
        ),
    ] = "gradient"
    distribution: Annotated[
        Literal["erk", "uniform"],
        Meta(
            description="how the active (unmasked) weights are divided among the layers at the start. `erk` "
            "(Erdős-Rényi kernel) makes small layers denser than large ones. `uniform` gives all layers the same "
            "density"
        ),
    ] = "erk"
    every: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000_000_000,
                description="optimizer steps between updates of the sparsity masks (default: 100). In `federate`, or "
                "if train.local_steps is above 1, it counts rounds, not steps (default: 5)",
            ),
        ]
        | None
    ) = None
    drop: Annotated[
        float,
        Meta(
            ge=0,
            lt=1,
            description="fraction of the unmasked weights that each update of the sparsity masks prunes and regrows "
            "elsewhere. The fraction decays to 0 on a cosine schedule. With 0, the masks never change",
        ),
    ] = 0.3
    until: Annotated[
        float, Meta(gt=0, le=1, description="fraction of the training after which the sparsity masks stop changing")
    ] = 0.75
    exploration: Annotated[
        float,
        Meta(
            ge=0,
            le=1e6,
            description="with `grow: exploration`, the bonus c for regrowing weights that were rarely active. A weight "
            "that was active n times scores abs(gradient) + c·ln(step)/(n + 1)",
        ),
    ] = 0.001
    parameters: Annotated[list[str], Meta(description=f"parameters to make sparse, {_PATTERNS}")] = []


class WatchOptions(Struct, frozen=True, kw_only=True):
    """Norms and effective ranks of each layer's weights and updates."""

    every: (
        Annotated[
            int,
            Meta(
                ge=1,
                le=1_000_000_000,
                description="optimizer steps between measurements of each layer's weight and update norms. In "
                "`federate`, or if train.local_steps is above 1, it counts rounds, not steps. Default: 2% of the "
                "training",
            ),
        ]
        | None
    ) = None
    rank: Annotated[
        bool,
        Meta(
            description="also measure the effective rank of each layer's weights, updates and change since the start. "
            "This keeps a copy of the initial weights in memory"
        ),
    ] = True
    parameters: Annotated[list[str], Meta(description=f"parameters to measure, {_PATTERNS}")] = []


class HookOptions(Struct, frozen=True, kw_only=True):
    """The hooks of a run.

    Attributes:
        batch_size: The size of the batches of `Task.initialise`.
    """

    sparse: SparseOptions | None = None
    watch: WatchOptions | None = None
    batch_size: int = 64


class RebatchOptions(Struct, frozen=True, kw_only=True):
    """Options for forming a training step's micro-batches by length.

    Attributes:
        required_by: The spec's key that is true. Without one, batches are cut only where that is faster.
        model: In `train`, the model's arguments. Other verbs decide for each model that they train.
        batch_size, micro_batch_size: In `train`, those of the plain batches.
    """

    required_by: str = ""
    model: dict[str, Any] | None = None
    batch_size: int = 1
    micro_batch_size: int | None = None


class FrozenCacheOptions(Struct, frozen=True, kw_only=True):
    """The cache of frozen blocks, and what the run will do with it.

    Attributes:
        is_forced: Use it wherever it is right, even if it should not pay.
        batch_size: The samples of a training pass.
        epochs: How often a host will train on each sample, at most.
        samples: How many samples it will train on, at most.
    """

    is_forced: bool = False
    budget_bytes: int = 4_000_000_000
    batch_size: int = 64
    epochs: float = 1.0
    samples: float | None = None

    def count_visits(self, samples: int) -> float:
        """Return how often a host will train on each of this many samples."""
        return min(self.epochs, self.samples / samples) if self.samples else self.epochs


class SplitOptions(Struct, frozen=True, kw_only=True):
    """Options for making a run's splits from `Task.data`.

    Attributes:
        seed: Seeds `Task.data` and the choice of the proxy set. None stands for the run's seed.
        proxy_samples: The size of the largest proxy set. Its samples leave the validation split.
        has_proxy_in_test: They also occur in the test split, and leave that too.
        unscored: The splits that count as empty, because they repeat the training split.
    """

    seed: int | None = None
    proxy_samples: int = 0
    has_proxy_in_test: bool = False
    unscored: tuple[str, ...] = ()


class ComputeOptions(Struct, frozen=True, kw_only=True):
    """A process's settings for data loading and training passes.

    Attributes:
        precision: Autocast precision of training passes. The verb `train` passes its own in each work item instead.
        tf32: Allow TF32 in matrix products and convolutions. None keeps torch's defaults.
        activation_checkpointing: True for the model's repeated blocks, or patterns of submodule names.
        labels: The classes of a trained model as JSON, which replace those in the task's data.
        interface: That model's `ModelInterface` as JSON.
        predicts: The run is a prediction, which passes its model on unchanged.
        shards_weights: The run trains with FSDP or ZeRO-3, so the model may not fit in one process.
        clients: The number of federated clients, which a Flower app needs to build its model.
        rebatch: If set, training's micro-batches are formed by `Task.sample_costs`.
        task_args: The arguments of the task's `__init__`.
    """

    loader: LoaderOptions = LoaderOptions()
    compile: CompileOptions | None = None
    profile: ProfileOptions | None = None
    precision: Precision = "float32"
    tf32: bool | None = None
    activation_checkpointing: bool | tuple[str, ...] = False
    labels: str = ""
    interface: str = ""
    predicts: bool = False
    hooks: HookOptions = HookOptions()
    shards_weights: bool = False
    clients: int = 1
    rebatch: RebatchOptions | None = None
    frozen_cache: FrozenCacheOptions | None = None
    splits: SplitOptions = SplitOptions()
    task_args: dict[str, Any] = {}
