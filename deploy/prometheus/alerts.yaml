# Alert rules for the controller's metrics on port 7301. With the Helm chart, Prometheus discovers them through the
# Pod's annotations.
groups:
  - name: ripieno
    rules:
      - alert: RipienoHasNoController
        expr: max(ripieno_leads) < 1 or absent(ripieno_leads)
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: No controller is the leader, so no runs can start
          description: Running runs continue. Check the controller's log and its database connection.

      - alert: RipienoHasNoCluster
        expr: sum(max by (kind) (ripieno_capacity)) == 0
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: The Ray cluster is unreachable, or has no CPUs or GPUs
          description: No run can start. Check Ray's head and its worker nodes.

      - alert: RipienoSchedulingFails
        expr: sum(increase(ripieno_scheduling_errors_total[10m])) > 10
        labels: {severity: warning}
        annotations:
          summary: The controller's scheduling passes raise errors
          description: The controller's log has the tracebacks.

      - alert: RipienoDatabaseFails
        expr: sum(increase(ripieno_database_errors_total[10m])) > 3
        labels: {severity: warning}
        annotations:
          summary: The controller's database is unreachable or returns errors
          description: Runs cannot be submitted, started or stopped until the database recovers.

      - alert: RipienoEnginesDie
        expr: sum(increase(ripieno_engine_deaths_total[30m])) > 5
        labels: {severity: warning}
        annotations:
          summary: Engines are crashing repeatedly
          description: The usual cause is too little memory in the controller's container. See "Sizing" in the manual.

      - alert: RipienoRunWaitsLong
        expr: max(ripieno_oldest_wait_seconds) > 6 * 3600
        labels: {severity: info}
        annotations:
          summary: A run has waited for more than six hours
          description: "`ripieno list` shows the reason. The cluster may be too small for its workload."

      - alert: RipienoMlflowFallsBehind
        expr: max(ripieno_run_unrecorded_seconds) > 600
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: A run's MLflow metrics are over ten minutes behind
          description: Runs continue. Check the MLflow server. `ripieno track sync` uploads a finished run's missing metrics.

      - alert: RipienoNodeIsCordoned
        expr: count(ripieno_node_state{state="cordoned"}) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: A node is out of service
          description: "`ripieno controller nodes` shows the reason. See \"Node health\" in the manual."
