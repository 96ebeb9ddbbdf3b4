# A GPT on two workers. For one GPU each, add resources: {per_worker: {gpu: 1}}.
#   ripieno run gpt.yaml
task: task:MyTask

train:
  workers: 2
  batch_size: 32                         # sequences per gradient, on each worker
  optimizer: {name: adamw, lr: 0.003, weight_decay: 0.1}
  clip_norm: 1.0
  learning_rate_schedule: {name: CosineAnnealingLR, T_max: 200}
  epochs: 2                              # passes over the text
