# AutoHAS learns a distribution over configurations from 20-step training runs, then retrains the three likeliest.
#   ripieno run examples/fashion_mnist/search_autohas.yaml
# search.yaml finds an equally good model faster. AutoHAS is meant for much larger spaces.
task: examples.fashion_mnist.perceptron:Perceptron

search:
  workers: 2
  method:
    autohas:
      updates: 60                # maximum updates of the distribution; each compares four configurations
      values: 5                  # points per numeric range
  epochs: 1                      # length of each retraining
  space:
    model.width: {choice: [16, 32, 64, 128]}
    model.depth: {int: [1, 3]}
    model.activation: {choice: [relu, gelu, silu, tanh]}
    model.dropout: {choice: [0.0, 0.2, 0.5]}
    optimizer.lr: {log: [0.0001, 1.0]}
    optimizer.weight_decay: {log: [0.000001, 0.01]}
  confirm: {top: 3, seeds: 2}    # retrain the top 3 with 2 seeds each; the best mean wins
  registered_as: fashion-mnist   # add a model version to MLflow's registry

resources: {per_worker: {cpu: 1}}
tracking: {experiment: fashion-mnist}
seed: 0
