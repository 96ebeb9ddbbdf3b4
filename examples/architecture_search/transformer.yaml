# Search 104,976 small transformers with a weight-sharing supernet (AutoHAS).
#   ripieno run examples/architecture_search/transformer.yaml
task: examples.architecture_search.transformer:Transformers

search:
  workers: 2
  method:
    autohas:
      trainings: 2               # budget: the compute of two ordinary training runs
      cost: {parameters: 150000, weight: 0.02}   # target model size, and the penalty for missing it
  metric: loss
  epochs: 0.2                    # length of an ordinary training run
  batch_size: 16
  optimizer: {name: adamw, lr: 0.003}
  learning_rate_schedule: {name: CosineAnnealingLR, T_max: 100%}
  space:
    model.layer0.heads: {choice: [1, 2, 4]}
    model.layer0.hidden: {choice: [64, 128, 256]}
    model.layer0.activation: {choice: [relu, gelu]}
    model.layer1.heads: {choice: [1, 2, 4]}
    model.layer1.hidden: {choice: [64, 128, 256]}
    model.layer1.activation: {choice: [relu, gelu]}
    model.layer2.heads: {choice: [1, 2, 4]}
    model.layer2.hidden: {choice: [64, 128, 256]}
    model.layer2.activation: {choice: [relu, gelu]}
    model.layer3.heads: {choice: [1, 2, 4]}
    model.layer3.hidden: {choice: [64, 128, 256]}
    model.layer3.activation: {choice: [relu, gelu]}

tracking: {experiment: architecture-search}
