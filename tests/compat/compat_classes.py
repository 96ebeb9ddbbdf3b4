"""A Hugging Face task whose data order the classes differently than its checkpoint."""

from ripieno.huggingface import HuggingFaceTask

CLASSES = ("good", "fair", "bad")


class Reordered(HuggingFaceTask):
    checkpoint = "checkpoint"
    classes = sorted(CLASSES)

    def data(self, split):
        return [{"text": f"it is {name}", "label": name} for name in CLASSES * 16]


def save_checkpoint():
    import torch
    from transformers import BertConfig, BertForSequenceClassification, BertTokenizer

    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "it", "is", *CLASSES]
    sizes = {"hidden_size": 4, "intermediate_size": 4, "num_attention_heads": 1, "num_hidden_layers": 1}
    config = BertConfig(vocab_size=len(words), max_position_embeddings=8, id2label=dict(enumerate(CLASSES)), **sizes)
    torch.manual_seed(0)
    BertForSequenceClassification(config).save_pretrained(Reordered.checkpoint)
    BertTokenizer({word: number for number, word in enumerate(words)}).save_pretrained(Reordered.checkpoint)
