"""Weight sharing between sizes of PyTorch's layers that stack several matrices in one parameter."""

from functools import partial

import pytest
import torch
from torch import nn
from torch.jit._script import script as script_module  # torch 2.16 no longer exports it
from torch.nn.utils.parametrizations import weight_norm

import ripieno
from ripieno.orchestrator.search.autohas.weight_sharing_checks import check_sliceable
from ripieno.trainers.models.flat_parameters import FlatModel
from ripieno.trainers.models.supernet_module import Supernet
from ripieno.trainers.models.supernet_weight_slicing import (
    SubnetMapping,
    extract_subnet,
    grow_supernet,
    scatter_subnets,
)
from ripieno.trainers.weights.flat_parameter_layout import PARAMETERS

WIDE = 12
NARROW = 4
RECURRENT = {
    "lstm": lambda width: nn.LSTM(3, width, 2, bidirectional=True),
    "projected": lambda width: nn.LSTM(3, width, 2, proj_size=width // 2, bidirectional=True),
    "gru": lambda width: nn.GRU(3, width, 2),
    "rnn": lambda width: nn.RNN(3, width, 2, bidirectional=True),
    "lstm cell": partial(nn.LSTMCell, 3),
    "gru cell": partial(nn.GRUCell, 3),
}


def share_in_supernet(build):
    """Return the wide layer, and a function that slices a narrow one from its current weights."""
    supernet = Supernet(lambda arguments: build(**arguments["size"]), [{"size": {"width": WIDE}}])

    def slice_narrow():
        supernet.select({"size": {"width": NARROW}})
        return supernet.bind()

    return supernet.bind(), slice_narrow


def share_in_short_runs(build):
    wide = build(width=WIDE)

    def slice_narrow():
        shared = grow_supernet({}, FlatModel(wide, torch.device("cpu")))
        narrow = FlatModel(build(width=NARROW), torch.device("cpu"))
        mapping = SubnetMapping.from_model(narrow)
        flat = extract_subnet(shared, mapping)
        assert torch.equal(extract_subnet(scatter_subnets(shared, [(mapping, flat + 1)]), mapping), flat + 1)
        narrow.load({**narrow.weights(), PARAMETERS: flat})
        return narrow.module

    return wide, slice_narrow


SHARING = pytest.mark.parametrize("share", [share_in_supernet, share_in_short_runs])


@SHARING
@pytest.mark.filterwarnings("ignore:LSTM with projections")
@pytest.mark.parametrize("kind", RECURRENT)
def test_a_narrow_recurrent_layer_computes_the_first_units_of_the_wide_one(share, kind):
    torch.manual_seed(0)
    wide, slice_narrow = share(lambda width: RECURRENT[kind](width))
    inputs = torch.randn(5, 3)
    directions = 1 + getattr(wide, "bidirectional", False)
    kept = NARROW // 2 if kind == "projected" else NARROW
    with torch.no_grad():  # nothing reads the other units
        for name, weight in wide.named_parameters():
            if name.startswith(("weight_hh", "weight_hr")):
                weight[:, NARROW if "hr" in name else kept :] = 0
            elif name.startswith("weight_ih_l1"):
                weight.unflatten(1, (directions, -1))[:, :, kept:] = 0

    def compute(layer):
        outputs = layer(inputs)
        return (outputs[0] if isinstance(outputs, tuple) else outputs).unflatten(1, (directions, -1))[:, :, :kept]

    expected = compute(wide).detach()
    torch.testing.assert_close(compute(slice_narrow()), expected)


@SHARING
@pytest.mark.parametrize(
    ("build", "names", "blocks"),
    [
        (lambda width: nn.MultiheadAttention(width, 2), ("in_proj_weight", "in_proj_bias"), 3),
        (lambda width: nn.Conv1d(width, width, 3, groups=2), ("weight", "bias"), 2),
        (lambda width: nn.ConvTranspose1d(width, 2 * width, 3, groups=2), ("weight", "bias"), 2),
        (lambda width: nn.Conv1d(width, 2 * width, 3, groups=width), ("weight", "bias"), 1),
        (lambda width: nn.Conv1d(width, width, 3, groups=width // 2), ("weight", "bias"), 1),
    ],
)
def test_each_block_is_a_slice_of_the_same_wide_block(share, build, names, blocks):
    wide, slice_narrow = share(build)
    wholes = {name: getattr(wide, name).detach().clone() for name in names}
    narrow = slice_narrow()
    for name in names:
        for part, whole in zip(getattr(narrow, name).chunk(blocks), wholes[name].chunk(blocks), strict=True):
            assert torch.equal(part, whole[tuple(map(slice, part.shape))])


@pytest.mark.filterwarnings("error")
def test_a_search_of_the_number_of_groups_needs_no_more_weights_than_its_layers():
    def build(arguments):
        return nn.Conv1d(arguments["width"], arguments["width"], 3, groups=arguments["groups"])

    covering = [{"width": 64, "groups": groups} for groups in (1, 2, 8, 32)]
    supernet = Supernet(build, covering)
    separate = sum(weight.numel() for arguments in covering for weight in build(arguments).parameters())
    assert sum(weight.numel() for weight in supernet.parameters()) <= separate
    for groups in (1, 2, 8):
        supernet.select({"width": 16, "groups": groups})
        assert supernet.bind()(torch.ones(16, 5)).requires_grad


def test_a_gradient_reaches_the_first_rows_of_each_gate():
    supernet = Supernet(lambda arguments: nn.GRU(3, arguments["width"]), [{"width": 4}])
    supernet.select({"width": 2})
    supernet.bind()(torch.ones(4, 3))[0].sum().backward()
    assert supernet.get_parameter("bias_ih_l0").grad.nonzero().flatten().tolist() == [0, 1, 4, 5, 8, 9]


@pytest.mark.filterwarnings("ignore::FutureWarning", "ignore::DeprecationWarning")
@pytest.mark.parametrize(
    ("build", "is_refused"),
    [
        (lambda width: weight_norm(nn.LSTM(3, width), "weight_hh_l0"), True),
        (lambda width: nn.utils.spectral_norm(nn.Conv1d(width, width, 3, groups=2)), True),
        (lambda width: script_module(nn.GRUCell(3, width)), True),
        (lambda width: weight_norm(nn.LSTM(3, 8), "weight_hh_l0"), False),
        (lambda width: weight_norm(nn.Linear(3, width)), False),
        (lambda width: nn.TransformerEncoderLayer(width, 2), False),
    ],
)
def test_a_searched_layer_whose_blocks_are_hidden_is_refused(build, is_refused):
    class Searched(ripieno.Task):
        def model(self, width):
            return nn.ModuleDict({"mixer": build(width)})

        def data(self, split):
            return []

    violations = check_sliceable(Searched(), [{"width": NARROW}, {"width": WIDE}])
    assert ["mixer" in violation.message for violation in violations] == [True] * is_refused
