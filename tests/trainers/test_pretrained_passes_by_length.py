"""Passes by length with pretrained models and LoRA. The oracle is a plain loop on transformers and peft."""

from random import Random

import pytest
import torch
from torch.nn.utils import parameters_to_vector

from ripieno import Split
from ripieno.huggingface import HuggingFaceTask
from ripieno.orchestrator.spec import Spec
from ripieno.trainers import Context, load_task, run_kind
from ripieno.trainers.model_execution_options import ComputeOptions, RebatchOptions
from ripieno.trainers.operations.batch_inference import PredictRowsParams, _Source

pytestmark = [pytest.mark.integration, pytest.mark.soak, pytest.mark.usefixtures("hub")]

peft = pytest.importorskip("peft")

WORDS = ["the", "parcel", "never", "arrived", "and", "my", "lamp", "was", "charged", "twice", "broken", "today"]


class Tickets(HuggingFaceTask):
    checkpoint = "sentence-transformers/all-MiniLM-L6-v2"
    classes = ("even", "odd")
    adapter = peft.LoraConfig(task_type="SEQ_CLS", r=4)
    dropouts = ("hidden_dropout_prob", "attention_probs_dropout_prob")
    validated = 64
    longest = 100

    def model(self, dropout=0.0):
        return peft.get_peft_model(super().model(**dict.fromkeys(self.dropouts, dropout)), self.adapter)

    def data(self, split):
        random = Random(str(split))
        lengths = [
            2 + int(self.longest * random.random() ** 4) for _ in range(32 if split == "train" else self.validated)
        ]
        return [{"text": " ".join(random.choices(WORDS, k=length)), "label": length % 2} for length in lengths]


class TopBlock(Tickets):
    """Its five frozen blocks are cached."""

    adapter = peft.LoraConfig(task_type="SEQ_CLS", r=4, layers_to_transform=[5])
    longest = 250


class Stories(Tickets):
    checkpoint = "distilbert/distilgpt2"
    head = "AutoModelForCausalLM"
    classes = ()
    adapter = peft.LoraConfig(task_type="CAUSAL_LM", r=4, fan_in_fan_out=True)
    dropouts = ("resid_pdrop", "attn_pdrop", "embd_pdrop")
    validated = 16
    longest = 40

    def data(self, split):
        return [{"text": row["text"]} for row in super().data(split)]


def make_context(task, **options):
    return Context(load_task(f"{__name__}:{task.__name__}", compute=ComputeOptions(**options)), seed=0)


@pytest.mark.parametrize("task_class", [Tickets, TopBlock, Stories])
def test_a_trial_has_the_weights_and_loss_of_a_plain_loop(task_class):
    spec = Spec.model_validate({"task": "a:B", "search": {"workers": 1, "space": {"optimizer.lr": {"log": [0.1, 1]}}}})
    context = make_context(task_class, rebatch=spec.compute.rebatch, frozen_cache=spec.compute.frozen_cache)
    params = {"number": 0, "seed": 0, "start": 0, "end": 1, "batch_size": 16, "validation": 0, "model": {}}
    outputs, metrics = run_kind("trial", {}, params | {"optimizer": {"name": "sgd", "lr": 0.5}}, context)
    assert [isinstance(choice, str) for choice in context.cuts.choices.values()] == [False, False], context.cuts.choices

    task = task_class()
    torch.manual_seed(0)
    model, rows = task.model().train(), task.data("train")
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    first, optimizer = parameters_to_vector(trained).detach(), torch.optim.SGD(trained, lr=0.5)
    for block in context.order(0).split(16):
        optimizer.zero_grad()
        model(**task.collate([rows[index] for index in block])).loss.backward()
        optimizer.step()
    expected = parameters_to_vector(trained)
    assert 0 < (outputs["weights"]["parameters"] - expected).norm() < 1e-3 * (expected - first).norm()
    with torch.no_grad():
        loss = model.eval()(**task.collate(task.data("validation"))).loss
    assert metrics["validation_loss"] == pytest.approx(loss.item(), rel=1e-4)


def test_dropout_is_no_obstacle():
    context = make_context(Tickets, rebatch=RebatchOptions())
    params = {"number": 0, "start": 0, "end": 0.5, "batch_size": 16, "validation": None, "model": {"dropout": 0.1}}
    run_kind("trial", {}, params | {"optimizer": {"name": "sgd", "lr": 0.5}}, context)
    assert context.cuts.latest, context.cuts.choices


def test_predicted_rows_are_those_of_one_plain_batch():
    context = make_context(Tickets, predicts=True)
    request = PredictRowsParams({}, Split.VALIDATION, count=Tickets.validated)
    rows = _Source(request, context).predict(request, context).to_pydict()
    assert [isinstance(choice, str) for choice in context.cuts.choices.values()] == [False], context.cuts.choices
    batch = context.task.collate(context.task.data("validation"))
    with torch.no_grad():
        expected = context.model({}).module(**batch).logits.softmax(1)
    torch.testing.assert_close(torch.tensor(rows["probabilities"]), expected)
    assert rows["target"] == [Tickets.classes[label] for label in batch["labels"]]
