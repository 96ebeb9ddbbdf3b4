#!/usr/bin/env bash
# Entry point of the controller's container. It starts the controller with the given options, and a Ray node without
# CPUs or GPUs that joins RAY_ADDRESS. Each run's main process (its engine) reaches its workers through that node.
# The script exits when Ray or the controller does. Runs resume once the container has restarted.
# On SIGTERM, the runs whose engine is in this container first save their state and stop.
set -euo pipefail
trap 'exit 143' TERM  # PID 1 of a container ignores signals that have no handler
state=${STATE_FOLDER:-/state} queue=${QUEUE_FOLDER:-/queue}

# SQLite is unsafe on a shared volume. If the container has a volume for the queue, the database moves there.
database=$state/controller/queue.db
if [[ -z ${RIPIENO_DATABASE:-} && -d $queue && ! -L $database ]]; then
  mkdir -p "$state" && (umask 077 && mkdir -p "$state/controller")
  for file in "$database"{,-wal,-journal}; do
    if [[ -e $file ]]; then cp --preserve=mode "$file" "$queue" && sync "$queue/${file##*/}"; fi
  done
  ln -s -f "$queue/queue.db" "$database"
  rm -f "$database"-{wal,shm,journal}
fi

until (: <"/dev/tcp/${RAY_ADDRESS%:*}/${RAY_ADDRESS##*:}") 2>/dev/null; do
  echo "waiting for Ray at $RAY_ADDRESS"
  sleep 2
done
# Engines that are Ray jobs may be placed on this node, and must not inherit the database's password.
env -u RIPIENO_DATABASE -u PGPASSWORD -u PGPASSFILE -u PGSSLPASSWORD \
  ray start --address="$RAY_ADDRESS" --num-cpus=0 --num-gpus=0 --object-store-memory=104857600 --block &
until wget --quiet --output-document=/dev/null http://127.0.0.1:52365/api/local_raylet_healthz; do
  kill -0 $! || exit 1
  sleep 1
done
# Set the trap before starting the controller, so that no SIGTERM is missed. $! is the latest background process.
trap 'kill -TERM $!; trap "" TERM; wait $! || true; exit 143' TERM
ripieno controller --listen 0.0.0.0:7300 --metrics 0.0.0.0:7301 --state "$state" --stop-engines "$@" &
wait -n
