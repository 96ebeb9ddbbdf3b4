"""Training across hosts, beside DDP over gloo and torchft."""
