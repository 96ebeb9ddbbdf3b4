#!/usr/bin/env bash
# Run one spec as a Slurm job, on a temporary Ray cluster that spans the allocated nodes.
#
#   sbatch --nodes=4 --gpus-per-node=8 --cpus-per-task=32 --mem=0 --time=12:00:00 deploy/slurm.sh train.yaml \
#     --set train.workers=32 --set resources.per_worker.gpu=1 --name first --resume
#
# A task is a whole node. It needs more CPUs than GPUs: one per worker, plus the aggregator and any data loaders.
# The run starts once all nodes have joined Ray; the job fails if that takes more than JOIN_TIMEOUT_S (900) seconds.
# Submit with Ripieno's environment active, from a folder that all nodes share. Two minutes before the time limit, the
# run saves its state and stops. Submit the same command to resume it. A preempted job saves too, if its partition
# or QOS has a GraceTime.
#SBATCH --job-name=ripieno
#SBATCH --nodes=1
#SBATCH --ntasks-per-node=1
#SBATCH --cpus-per-task=8
#SBATCH --signal=B:TERM@120
set -euo pipefail

# On such a cluster, a preemption sends SIGTERM to every process below `srun`, instead of to this script alone.
signals_steps=''
if config=$(scontrol show config 2>/dev/null) && [[ $config =~ PreemptType\ *=\ *preempt/(qos|partition) &&
  $config != *send_user_signal* ]]; then
  signals_steps=1
fi

# Jobs that share a node need their own ports and folder. The folder holds Unix sockets, so its path must be short.
port=$((20000 + SLURM_JOB_ID % 1200 * 10))
head=$(hostname --ip-address)
head=${head%% *}
folder=/tmp/ripieno-$SLURM_JOB_ID
RAY_AUTH_TOKEN=$(od -An -N32 -tx1 /dev/urandom | tr -d ' \n')
script=$$
export port head folder script signals_steps RAY_AUTH_TOKEN RAY_AUTH_MODE=token

ray_node() {
  ulimit -l hard  # InfiniBand pins memory, and Slurm passes on the login node's limit
  exec "$@" --num-cpus="$SLURM_CPUS_PER_TASK" --object-store-memory=104857600 --temp-dir="$folder" --block \
    --dashboard-agent-listen-port=$((port + 1)) --min-worker-port=0 --max-worker-port=0
}

node_task() {
  if ((SLURM_PROCID == 0)); then  # the node that runs this script and the head, which Slurm's signal does not reach
    trap 'kill -TERM "$script"' TERM
    while :; do sleep 1 & wait $! || true; done
  fi
  until (: <"/dev/tcp/$head/$port") 2>/dev/null; do sleep 1; done
  local shield=()
  if [[ -n $signals_steps ]]; then  # Ray must outlast the signal, and so must the ranks until they have saved
    export RIPIENO_SCHEDULER_PID=$PPID
    shield=(python3 -c 'import os, signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, {signal.SIGTERM})
os.execvp(sys.argv[1], sys.argv[1:])')
  fi
  ray_node "${shield[@]}" ray start --address="$head:$port"
}
export -f ray_node node_task

ray_node ray start --head --node-ip-address="$head" --port="$port" --ray-client-server-port=$((port + 2)) \
  --include-dashboard=false &
ray_head=$!
on_each_node=(srun --ntasks="$SLURM_JOB_NUM_NODES" --cpus-per-task="$SLURM_CPUS_PER_TASK")
"${on_each_node[@]}" bash -c node_task &
cluster=$!
end() {
  trap '' TERM
  kill "$cluster" "$ray_head" 2>/dev/null || true  # srun then kills its tasks on all nodes
  wait "$cluster" "$ray_head" || true
  "${on_each_node[@]}" rm -rf "$folder"
}
trap end EXIT
until (: <"/dev/tcp/$head/$port") 2>/dev/null; do
  kill -0 "$ray_head"  # fails if Ray did not start; Ray has printed the reason
  sleep 1
done
python3 - "$head:$port" "$SLURM_JOB_NUM_NODES" "${JOIN_TIMEOUT_S:-900}" "$cluster" <<'END'
import os, sys, time
from contextlib import suppress
from ripieno.cluster.launchers import ClusterError, list_nodes

address, (nodes, timeout_s, srun) = sys.argv[1], map(int, sys.argv[2:])
deadline_s, joined = time.monotonic() + timeout_s, 0
while time.monotonic() < deadline_s and os.path.exists(f"/proc/{srun}"):
    with suppress(ClusterError):  # the head is still starting
        if (joined := len(list_nodes(address))) >= nodes:
            sys.exit()
    time.sleep(1)
sys.exit(f"only {joined} of {nodes} nodes joined Ray. See Ray's errors above, or raise JOIN_TIMEOUT_S ({timeout_s}).")
END

stopped=''
trap 'stopped=1' TERM  # until the run's process id is known
RAY_ADDRESS=$head:$port ripieno run "$@" &
run=$!
stop_run() {
  trap '' TERM  # the time limit's signal follows a preemption's, and a second one would end the run unsaved
  kill -TERM "$run"
}
trap stop_run TERM
if [[ -n $stopped ]]; then stop_run; fi
wait "$run" || true       # returns when the run ends or this script gets a signal
status=0
wait "$run" || status=$?  # wait for the run to finish stopping, and get its exit code
exit "$status"
