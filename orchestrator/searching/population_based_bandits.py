"""PB2: hyperparameters for a PBT member's next segment, from a Gaussian process of recent score improvements."""

from __future__ import annotations

from collections.abc import Sequence
from math import log, sqrt
from random import Random
from warnings import catch_warnings

from msgspec import Struct

from ripieno.orchestrator.core.records import Json
from ripieno.orchestrator.searching.space import Config, Space
from ripieno.orchestrator.searching.unit_cube_encoding import count_dimensions, decode_point, encode_config

MIN_GAINS, MAX_GAINS = 8, 200  # observations: the minimum for a fit, and how many of the newest are used
UCB_CANDIDATES = 500  # random candidates, of which the best is taken
CLIP_SIGMAS = 2.0  # observations are clipped to this many standard deviations


class Gain(Struct):
    """Score improvement `per_epoch` under a configuration, starting at fraction `at` of the whole training."""

    config: dict[str, Json]
    at: float
    per_epoch: float


def suggest_pb2(
    space: Space, gains: Sequence[Gain], running: Sequence[Config], progress: float, random: Random
) -> Config:
    """Return the configuration with the highest upper confidence bound of a Gaussian process over time and settings.

    The uncertainty is computed as if the running configurations had finished, so that members do not try the same one.
    Needs at least `MIN_GAINS` gains.
    Source: Parker-Holder et al. 2020, arXiv:2002.02518 (PB2), with Ray Tune's constants and scikit-learn's Gaussian
        process. Ours: time is an ordinary input, and the best of `UCB_CANDIDATES` random points is taken.
    Cost: about 50 ms.
    """
    import numpy as np
    from sklearn.gaussian_process import GaussianProcessRegressor
    from sklearn.gaussian_process.kernels import RBF, ConstantKernel, WhiteKernel
    from threadpoolctl import threadpool_limits

    parameters, looked_at = space.parameters, gains[-MAX_GAINS:]
    inputs = np.array([[gain.at, *encode_config(parameters, gain.config)] for gain in looked_at])
    rates = np.array([gain.per_epoch for gain in looked_at])
    outputs = np.clip((rates - rates.mean()) / (rates.std() or 1.0), -CLIP_SIGMAS, CLIP_SIGMAS)
    points = [[random.random() for _ in range(count_dimensions(parameters))] for _ in range(UCB_CANDIDATES)]
    queries = np.array([[progress, *point] for point in points])
    busy = np.array([[progress, *encode_config(parameters, config)] for config in running]).reshape(-1, inputs.shape[1])
    kernel = ConstantKernel() * RBF([1.0] * inputs.shape[1], (0.05, 20.0)) + WhiteKernel(0.1, (1e-3, 2.0))
    with threadpool_limits(1), catch_warnings(action="ignore"):  # hide warnings about kernel parameters at their bounds
        process = GaussianProcessRegressor(kernel, random_state=0).fit(inputs, outputs)
        later = GaussianProcessRegressor(process.kernel_, optimizer=None)
        later.fit(np.vstack([inputs, busy]), np.zeros(len(inputs) + len(busy)))
        width = sqrt(0.2 + max(0.0, log(0.4 * len(inputs))))
        bound = process.predict(queries) + width * later.predict(queries, return_std=True)[1]
    return decode_point(parameters, points[int(bound.argmax())])
