# Search 248,832 MobileNet-style architectures and the learning rate with a weight-sharing supernet (AutoHAS).
#   ripieno run examples/architecture_search/mobilenet.yaml
task: examples.architecture_search.mobilenet:MobileNets

search:
  workers: 2
  method:
    autohas:
      trainings: 2               # budget: the compute of two ordinary training runs
      cost: {parameters: 30000}  # target model size
  epochs: 1                      # length of an ordinary training run
  optimizer: {name: adamw, lr: 0.003}
  learning_rate_schedule: {name: CosineAnnealingLR, T_max: 100%}
  space:
    optimizer.lr: {log: [0.0003, 0.03]}
    model.block0.kernel: {choice: [3, 5]}
    model.block0.expansion: {choice: [1, 3, 6]}
    model.block0.activation: {choice: [relu, hardswish]}
    model.block1.kernel: {choice: [3, 5]}
    model.block1.expansion: {choice: [1, 3, 6]}
    model.block1.activation: {choice: [relu, hardswish]}
    model.block2.kernel: {choice: [3, 5]}
    model.block2.expansion: {choice: [1, 3, 6]}
    model.block2.activation: {choice: [relu, hardswish]}
    model.block3.kernel: {choice: [3, 5]}
    model.block3.expansion: {choice: [1, 3, 6]}
    model.block3.activation: {choice: [relu, hardswish]}
    model.block4.kernel: {choice: [3, 5]}
    model.block4.expansion: {choice: [1, 3, 6]}
    model.block4.activation: {choice: [relu, hardswish]}

tracking: {experiment: architecture-search}
