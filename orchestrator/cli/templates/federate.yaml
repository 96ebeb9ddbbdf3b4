# Federated learning over ten simulated clients, on two workers.
#   ripieno run federate.yaml
task: task:MyTask

federate:
  workers: 2
  clients: 10
  rounds: 10
  partition: {dirichlet: {alpha: 0.3}}   # non-IID labels; a smaller alpha is more skewed
  local: {epochs: 1, batch_size: 16, optimizer: {name: sgd, lr: 0.1}}    # local training per round
  aggregation: fedavg                    # or learned_step, scaffold, fedbuff, …
