# Tune the clients' training. Weak trials stop after a few rounds.
task: examples.federated.task:Digits
federate:
  workers: 2
  clients: 20
  clients_per_round: 5
  rounds: 27
  partition: {dirichlet: {alpha: 0.3}}
  aggregation: fedavg
search:
  method: asha
  trials: 18
  space:
    federate.local.optimizer.lr: {log: [0.003, 1.0]}
    federate.local.steps: {int: [1, 10]}
