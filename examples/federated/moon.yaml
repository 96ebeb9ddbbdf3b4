task: examples.federated.moon:Moon
federate:
  workers: 2
  clients: 10
  partition: {dirichlet: {alpha: 0.3}}
  local: {batch_size: 16}
  aggregation: fedavg
  client_state: true
