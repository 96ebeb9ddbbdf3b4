# Federated learning with three real clients (sites) on their own machines. See docs/pages/cross-silo.md.
#   ripieno certs init certificates --host HOST --site north --site south --site west
#   ripieno run examples/fashion_mnist/sites.yaml --serve HOST:PORT
# On each site, with its own certificate and its own copy of this file:
#   ripieno site join HOST:PORT --data FOLDER --certificates site-north --spec examples/fashion_mnist/sites.yaml
task: examples.fashion_mnist.task:FashionMnist
federate:
  clients: sites
  workers: 3          # expected sites; the first round waits 30 s for them
  min_workers: 2      # the run pauses with fewer
  rounds: 20
  aggregation: learned_step
serve:
  sites: [north, south, west]
  certificates: certificates
times: {patience_s: 3600}
