# Training with an exponential moving average of the weights, as is usual for diffusion models.
#   ripieno run examples/gallery/diffusion.yaml
task: diffusion:Moons
train:
  workers: 2
  batch_size: 128
  epochs: 80
  optimizer: {name: adamw, lr: 0.003}
  learning_rate_schedule: {name: CosineAnnealingLR, T_max: 100%}
  average: {ema: {decay: 0.99}}
  evaluate_every: {epochs: 10}
