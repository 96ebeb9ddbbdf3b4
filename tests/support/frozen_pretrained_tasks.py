"""Pretrained models whose leading blocks are frozen, on a few made-up samples."""

import random

import torch

from ripieno.huggingface import HuggingFaceTask

WORDS = ("dog cat horse the a is near", "bus train truck the a is far")


class TopBlock(HuggingFaceTask):
    checkpoint = "sentence-transformers/all-MiniLM-L6-v2"
    config = {"hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}  # noqa: RUF012
    trained = ("layer.5.", "pooler", "classifier")

    def model(self):
        model = super().model(**self.config)
        for name, parameter in model.named_parameters():
            parameter.requires_grad_(any(part in name for part in self.trained))
        return model

    def data(self, split):
        draw = random.Random(str(split))
        labels = [0, 1] * (8 if split == "train" else 2)
        return [self.make_row(draw, label) for label in labels]

    def make_row(self, draw, label):
        return {"text": " ".join(draw.choices(WORDS[label].split(), k=draw.randint(3, 14))), "label": label}


class WithDropout(TopBlock):
    config = {}  # noqa: RUF012


class HeadOnly(TopBlock):
    checkpoint = "distilbert/distilbert-base-uncased"
    config = {"dropout": 0.0, "attention_dropout": 0.0}  # noqa: RUF012
    trained = ("classifier",)


class Adapted(TopBlock):
    checkpoint, head = "HuggingFaceTB/SmolLM2-135M-Instruct", "AutoModelForCausalLM"

    def model(self):
        from peft import LoraConfig, get_peft_model

        adapter = LoraConfig(r=4, target_modules=["q_proj", "v_proj"], layers_to_transform=[26, 27, 28, 29])
        return get_peft_model(HuggingFaceTask.model(self), adapter)

    def make_row(self, draw, label):
        return {"text": super().make_row(draw, label)["text"]}


class Gpt2(Adapted):
    checkpoint, model = "distilbert/distilgpt2", TopBlock.model
    config = {"resid_pdrop": 0.0, "embd_pdrop": 0.0, "attn_pdrop": 0.0}  # noqa: RUF012
    trained = ("h.5.", "ln_f")


class Dino(TopBlock):
    checkpoint, head = "facebook/dinov2-small", "AutoModelForImageClassification"
    config, trained = {}, ("layer.11.", "dinov2.layernorm", "classifier")

    def make_row(self, draw, label):
        generator = torch.Generator().manual_seed(draw.randrange(1000))
        return {"pixel_values": torch.randn(3, 56, 56, generator=generator) + label, "label": label}


class ResNet(Dino):
    checkpoint, trained = "microsoft/resnet-50", ("classifier",)

    def loss(self, model, batch):
        model.resnet.eval()
        return super().loss(model, batch)
