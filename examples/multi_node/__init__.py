"""Fine-tuning a pretrained language model across hosts."""
