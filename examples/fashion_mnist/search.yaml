# Search architecture and training hyperparameters together: 27 ASHA trials, then the best two are retrained.
#   ripieno run examples/fashion_mnist/search.yaml
task: examples.fashion_mnist.task:FashionMnist

search:
  workers: 2                     # each trains one trial at a time
  method: {asha: {eta: 3, first: 0.25}}   # stop 2 of 3 trials at each rung, first at 0.25 epochs; or tpe, random, …
  trials: 27
  epochs: 2.25                   # maximum per trial; most stop after 0.25 or 0.75 epochs
  space:                         # parameters nested under a choice apply only to that choice
    model.width: {choice: [8, 16, 32]}
    model.activation: {choice: [relu, gelu, silu, tanh]}
    batch_size: {int: [32, 256], log: true}
    optimizer.lr: {log: [0.0003, 0.3]}
    optimizer.name:
      choice:
        sgd: {optimizer.momentum: {float: [0.5, 0.95]}}
        adamw: {optimizer.weight_decay: {log: [0.00001, 0.1]}}
  metric: accuracy               # one of the task's metrics, on validation data
  confirm: {top: 2, seeds: 2}    # retrain the top 2 with 2 seeds each; the best mean wins
  keep: 4                        # save the best 4 trials; `merge` accepts them as search:RUN/top:4

resources: {per_worker: {cpu: 1}}
tracking: {experiment: fashion-mnist}
seed: 0
