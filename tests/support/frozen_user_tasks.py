"""Programs with frozen blocks that users write. Each is a way in which a cache could go wrong."""

import torch
from torch import nn
from torch.nn import functional
from torch.utils.checkpoint import checkpoint

import ripieno

WIDTH = 8
RARE = 49


def make_stack(*middle):
    layers = nn.Linear(WIDTH, WIDTH), nn.Tanh(), *middle, nn.Linear(WIDTH, WIDTH), nn.Tanh()
    return nn.Sequential(*layers).requires_grad_(False)


class Probe(nn.Module):
    def __init__(self):
        super().__init__()
        self.body, self.head = make_stack(), nn.Linear(WIDTH, 3)

    def forward(self, features):
        return self.head(self.body(features))

    def loss(self, features, labels):
        return functional.cross_entropy(self(features), labels)


class MovingTeacher(Probe):
    def __init__(self):
        super().__init__()
        self.register_buffer("teacher", self.head.weight.detach().clone())

    def loss(self, features, labels):
        with torch.no_grad():
            if self.training:
                self.teacher.lerp_(self.head.weight, 0.3)
            target = self.body(features) @ self.teacher.T
        return super().loss(features, labels) + functional.mse_loss(self(features), target)


class TeacherThroughData(Probe):
    def __init__(self):
        super().__init__()
        self.body.insert(0, nn.BatchNorm1d(WIDTH, affine=False))

    def loss(self, features, labels):
        self.body.eval()
        loss = super().loss(features, labels)
        if self.training:
            self.body[0].running_mean.data.add_(0.05)
        return loss


class Siamese(Probe):
    def loss(self, features, labels):
        return (
            super().loss(features, labels) - functional.cosine_similarity(self(features), self(features.flip(1))).mean()
        )


class StackedViews(Probe):
    def loss(self, features, labels):
        return super().loss(torch.cat([features, features.flip(1)]), labels.repeat(2))


class Mixup(Probe):
    def loss(self, features, labels):
        share = torch.rand(()) if self.training else 1
        return super().loss(share * features + (1 - share) * features.flip(0), labels)


class Adversarial(Probe):
    def loss(self, features, labels):
        if self.training:
            probe = features.clone().requires_grad_()
            (slope,) = torch.autograd.grad(super().loss(probe, labels), probe)
            features = features + 0.5 * slope.sign()
        return super().loss(features, labels)


class Prompted(Probe):
    def __init__(self):
        super().__init__()
        self.prompt = nn.Parameter(torch.zeros(WIDTH))

    def forward(self, features):
        return super().forward(features + self.prompt)


class Checkpointed(Probe):
    def forward(self, features):
        return checkpoint(super().forward, features, use_reentrant=False)


class UnderNoGrad(Probe):
    def forward(self, features):
        with torch.no_grad():
            features = self.body(features)
        return self.head(features)


class UnderInferenceMode(Probe):
    def forward(self, features):
        with torch.inference_mode():
            features = self.body(features)
        return self.head(features.clone())


class EditedOutput(Probe):
    def forward(self, features):
        return self.head(self.body(features).mul_(2))


class EditedInput(Probe):
    def __init__(self):
        super().__init__()
        self.body.insert(0, nn.ReLU(inplace=True))

    def forward(self, features):
        features = features.clone()
        return self.head(self.body(features) + features)


class SwitchedOff(Probe):
    def __init__(self):
        super().__init__()
        self.body.insert(2, nn.LeakyReLU(0.5))

    def loss(self, features, labels):
        self.body[2].negative_slope = 0.0
        reference = self(features).detach()
        self.body[2].negative_slope = 0.5
        return super().loss(features, labels) + functional.mse_loss(self(features), reference)


class HalfPrecision(Probe):
    def forward(self, features):
        with torch.autocast("cpu", torch.bfloat16):
            states = self.body(features)
        return self.head(states.float())


class Repeated(Probe):
    def forward(self, features):
        return self.head(self.body(self.body(features)))


class Unfreezing(Probe):
    def __init__(self):
        super().__init__()
        self.body.requires_grad_(True)
        self.register_buffer("steps", torch.zeros((), dtype=torch.long))

    def forward(self, features):
        with torch.set_grad_enabled(self.training and int(self.steps.add_(self.training)) > 6):
            features = self.body(features)
        return self.head(features)


class Distilled(Probe):
    def __init__(self):
        super().__init__()
        self.teacher, self.student = make_stack(), nn.Linear(WIDTH, WIDTH)

    def loss(self, features, labels):
        return super().loss(features, labels) + functional.mse_loss(self.student(features), self.teacher(features))


class SelectedRows(Probe):
    def loss(self, features, labels):
        return super().loss(features, labels) + self(features[features[:, 0] > 0.8]).square().sum() / 10


class Tapped(Probe):
    def __init__(self):
        super().__init__()
        self.taps = {}
        self.body[1].register_forward_hook(lambda _, __, output: self.taps.update(early=output))

    def forward(self, features):
        return self.head(self.body(features) + self.taps["early"])


class Prototypes(Probe):
    def __init__(self):
        super().__init__()
        self.register_buffer("prototypes", torch.randn(8, WIDTH))

    def forward(self, features):
        return super().forward(features) @ super().forward(self.prototypes)[:3].T


class MemoryBank(Probe):
    def __init__(self):
        super().__init__()
        self.register_buffer("bank", torch.zeros(WIDTH, 3).T)

    def loss(self, features, labels):
        if self.training:
            self.bank.index_add_(0, labels, self.body(features), alpha=0.1)
        return super().loss(features, labels)


class BrieflyFrozenCritic(Probe):
    def __init__(self):
        super().__init__()
        self.critic = make_stack(nn.Linear(WIDTH, WIDTH)).requires_grad_(True)

    def loss(self, features, labels):
        self.critic.requires_grad_(False)
        real = self.critic(features)
        self.critic.requires_grad_(True)
        return super().loss(features, labels) + (self.critic(features) - 1).square().mean() + real.mean()


class SwappedWeights(Probe):
    def loss(self, features, labels):
        weight = self.body[0].weight.data
        weight.neg_()
        reference = self(features).detach()
        weight.neg_()
        return super().loss(features, labels) + functional.mse_loss(self(features), reference)


class ShrinkingHead(Probe):
    def loss(self, features, labels):
        self.head.weight.data.mul_(0.9 if self.training else 1)
        return super().loss(features, labels)


class Steered(Probe):
    def __init__(self):
        super().__init__()
        self.second, self.steering = make_stack(), nn.Parameter(torch.ones(WIDTH))

    def forward(self, features):
        hook = self.second.register_forward_hook(lambda _, __, output: output + self.steering)
        states = self.second(self.body(features))
        hook.remove()
        return self.head(states)


class CountedBeforeDeviation(Probe):
    def __init__(self):
        super().__init__()
        self.body.insert(2, nn.LeakyReLU(0.5))
        self.register_buffer("seen", torch.zeros(()))

    def loss(self, features, labels):
        if self.training:
            self.seen = self.seen + 1
        self.body[2].negative_slope = 0.1 if features[0, 0] > 1 and len(features) > 5 else 0.5
        return super().loss(features, labels)


class SometimesInEvalMode(Probe):
    def __init__(self):
        super().__init__()
        self.body.insert(2, nn.Dropout(0))
        self.head = nn.Sequential(nn.Dropout(0.5), self.head)
        self.register_buffer("places", torch.arange(3).expand(2, 3), persistent=False)

    def loss(self, features, labels):
        loss, was_training = super().loss(features, labels), self.training
        if features[0, 0] > 1:
            self.eval()
            loss = loss + super().loss(features, labels)
            self.train(was_training)
        return loss


class Rollout(Probe):
    def loss(self, features, labels):
        for _ in range(10):
            features = features.roll(1, 1) + self(features).argmax(1, keepdim=True) / 10
        return super().loss(features, labels)


class Tokens(Probe):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(50, WIDTH).requires_grad_(False)

    def encode(self, ids, attention_mask):
        return self.body(self.embedding(ids))

    def forward(self, ids, attention_mask):
        return self.head((self.encode(ids, attention_mask) * attention_mask[..., None]).sum(1))

    def loss(self, ids, labels):
        return functional.cross_entropy(self(ids, attention_mask=ids != 0), labels)


class Encoder(Tokens):
    def __init__(self, batch_first=True):
        super().__init__()
        layer = nn.TransformerEncoderLayer(WIDTH, 2, 16, dropout=0, batch_first=batch_first)
        self.body = nn.TransformerEncoder(layer, 2, enable_nested_tensor=batch_first).requires_grad_(False)

    def encode(self, ids, attention_mask):
        return self.body(self.embedding(ids), src_key_padding_mask=~attention_mask)


class TimeFirstEncoder(Encoder):
    def __init__(self):
        super().__init__(batch_first=False)

    def encode(self, ids, attention_mask):
        return self.body(self.embedding(ids.T), src_key_padding_mask=~attention_mask).transpose(0, 1)


class Recurrent(Tokens):
    def __init__(self):
        super().__init__()
        self.body = nn.LSTM(WIDTH, WIDTH, 2, batch_first=True).requires_grad_(False)

    def encode(self, ids, attention_mask):
        return self.body(self.embedding(ids))[0]


class LastState(Recurrent):
    def encode(self, ids, attention_mask):
        return self.body(self.embedding(ids))[1][0][-1][:, None]


class Packed(Recurrent):
    def encode(self, ids, attention_mask):
        rnn = nn.utils.rnn
        packed = rnn.pack_padded_sequence(self.embedding(ids), attention_mask.sum(1), True, enforce_sorted=False)
        return rnn.pad_packed_sequence(self.body(packed)[0], batch_first=True)[0]


class NormedOverTime(Tokens):
    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Conv1d(WIDTH, WIDTH, 3, padding=1), nn.Tanh()).requires_grad_(False)

    def encode(self, ids, attention_mask):
        return self.body(self.embedding(ids).mT).mT


class LastPosition(Tokens):
    def forward(self, ids, attention_mask):
        return self.head(self.encode(ids, attention_mask)[:, -1])


class Renormed(Tokens):
    def __init__(self):
        super().__init__()
        self.embedding = nn.Embedding(50, WIDTH)
        self.embedding.weight.requires_grad_(False)
        self.head = nn.Linear(WIDTH, 50)

    def forward(self, ids, attention_mask):
        return super().forward(ids, attention_mask) + self.encode(ids, attention_mask)[:, 0] @ self.embedding.weight.T


class MaskWithHoles(Encoder):
    def loss(self, ids, labels):
        return functional.cross_entropy(
            self(ids, attention_mask=(ids != 0) & ((ids != 7) | (ids.cumsum(1) == ids))), labels
        )


class Stretched(nn.Linear):
    """Scales its positions for long inputs, as LongRoPE does."""

    def forward(self, states):
        places = torch.arange(states.shape[1])[:, None]
        return super().forward(states + (places / 4 if states.shape[1] > 8 else places).sin())


class LongContext(Tokens):
    def __init__(self):
        super().__init__()
        self.body = Stretched(WIDTH, WIDTH).requires_grad_(False)


class LazyTable(nn.Linear):
    table = None

    def forward(self, states):
        if self.table is None:
            self.table = torch.arange(16 * WIDTH).view(-1, WIDTH).sin()
        return super().forward(states + self.table[: states.shape[1]])


class LazyPositions(Tokens):
    def __init__(self):
        super().__init__()
        self.body = LazyTable(WIDTH, WIDTH).requires_grad_(False)


class TargetsOfEqualWidth(Tokens):
    """The mask is the source's. The target is usually shorter, and padded to the same width."""

    def forward(self, ids, targets, attention_mask):
        source = (self.embedding(ids) * attention_mask[..., None]).sum(1, keepdim=True)
        return self.head(self.body(self.embedding(targets) + source))

    def loss(self, ids, labels):
        lengths = torch.where(ids[:, :1] == RARE, ids.shape[1], 3)
        targets = (labels[:, None] + 1) * (torch.arange(ids.shape[1]) < lengths)
        logits = self(ids, targets, attention_mask=ids != 0)
        return functional.cross_entropy(logits.mT, targets - 1, ignore_index=-1)


class LargestFeature(Tokens):
    """The padding's features are rarely the largest."""

    def __init__(self):
        super().__init__()
        self.body = nn.Sequential(nn.Linear(WIDTH, WIDTH), nn.Sigmoid()).requires_grad_(False)
        nn.init.eye_(self.body[0].weight)
        self.embedding.weight.abs_()[0] = 0
        self.embedding.weight[RARE] = -1

    def forward(self, ids, attention_mask):
        return self.head(self.encode(ids, attention_mask).amax(1))


class Transformers(Tokens):
    def __init__(self):
        import transformers

        nn.Module.__init__(self)
        self.body, self.head = self.build(transformers), nn.Linear(WIDTH, 3)

    def encode(self, ids, attention_mask):
        return self.body(input_ids=ids, attention_mask=attention_mask.long())[0] / 4


def make_llama(transformers):
    config = transformers.LlamaConfig(
        vocab_size=50,
        hidden_size=WIDTH,
        intermediate_size=16,
        num_hidden_layers=3,
        num_attention_heads=2,
        initializer_range=0.3,
    )
    model = transformers.LlamaModel(config).requires_grad_(False)
    model.layers[-1].requires_grad_(True)
    return model


class KeyValueCache(Transformers):
    build = staticmethod(make_llama)

    def encode(self, ids, attention_mask):
        first = self.body(input_ids=ids[:, :2], use_cache=True)
        rest = self.body(input_ids=ids[:, 2:], attention_mask=attention_mask, past_key_values=first.past_key_values)
        return torch.cat([first[0], rest[0]], 1)


class HiddenStates(Transformers):
    build = staticmethod(make_llama)

    def encode(self, ids, attention_mask):
        return sum(self.body(input_ids=ids, attention_mask=attention_mask, output_hidden_states=True).hidden_states)


class CheckpointedLlama(Transformers):
    def build(self, transformers):
        model = make_llama(transformers)
        model.gradient_checkpointing_enable({"use_reentrant": False})
        return model


class EncoderDecoder(Transformers):
    def build(self, transformers):
        config = transformers.T5Config(
            vocab_size=50, d_model=WIDTH, d_kv=4, d_ff=16, num_layers=2, num_heads=2, dropout_rate=0
        )
        model = transformers.T5Model(config).requires_grad_(False)
        model.decoder.block[-1].requires_grad_(True)
        return model

    def encode(self, ids, attention_mask):
        return self.body(input_ids=ids, attention_mask=attention_mask, decoder_input_ids=ids[:, :2])[0][:, -1:]


class DisabledAdapter(Transformers):
    def build(self, transformers):
        import peft

        config = peft.LoraConfig(target_modules=["layers.2.self_attn.v_proj"], r=2, init_lora_weights=False)
        return peft.get_peft_model(make_llama(transformers), config)

    def loss(self, ids, labels):
        with torch.no_grad(), self.body.disable_adapter():
            reference = self(ids, attention_mask=ids != 0)
        return super().loss(ids, labels) + (self(ids, attention_mask=ids != 0) - reference).mean().cos()


def list_models(base=Probe):
    return [base, *(model for each in base.__subclasses__() for model in list_models(each))]


MODELS = {model.__name__: model for model in list_models() if model is not Transformers}


class Program(ripieno.Task):
    def __init__(self, kind: str = "Probe", count: int = 32, held_out: int = 8, scale: float = 1.0):
        self.kind, self.count, self.held_out, self.scale = kind, count, held_out, scale

    def model(self):
        return MODELS[self.kind]()

    def data(self, split):
        generator = torch.Generator().manual_seed(len(split))
        count = self.count if split == "train" else self.held_out
        if issubclass(MODELS[self.kind], Tokens):
            texts = [torch.randint(1, RARE, (4 + n % 5,), generator=generator) for n in range(count)]
            texts[3:5] = [torch.full((4,), RARE), torch.arange(1, 11)][: len(texts[3:5])]
            return [(text, n % 3) for n, text in enumerate(texts)]
        return [(self.scale * torch.randn(WIDTH, generator=generator), n % 3) for n in range(count)]

    def collate(self, samples):
        inputs, labels = zip(*samples, strict=True)
        return nn.utils.rnn.pad_sequence(inputs, batch_first=True), torch.tensor(labels)

    def loss(self, model, batch):
        return model.loss(*batch)

    def metrics(self, model, batch):
        return {"loss": float(self.loss(model, batch))}
