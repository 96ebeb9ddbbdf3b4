# One run as a RayJob on its own temporary cluster. Needs KubeRay 1.6 or later.
#
#   kubectl apply -f deploy/kuberay/rayjob.yaml
#   kubectl logs -f job/fashion
#
# If the cluster is lost, it is recreated and the run resumes from its saved state on the volume.
apiVersion: ray.io/v1
kind: RayJob
metadata:
  name: fashion
spec:
  entrypoint: >-
    python -m ripieno run examples/fashion_mnist/train.yaml --name fashion --resume --set state=/state/runs
  runtimeEnvYAML: "working_dir: /home/ripieno"    # holds the spec and task: a folder in the image, or s3://….zip
  backoffLimit: 3
  shutdownAfterJobFinishes: true
  submitterPodTemplate:    # KubeRay's default would not pass the Pod Security Standard "restricted"
    spec:
      restartPolicy: Never
      securityContext: &pod {runAsNonRoot: true, runAsUser: 1000, fsGroup: 1000, seccompProfile: {type: RuntimeDefault}}
      containers:
        - name: submitter
          image: ripieno:0.7.0
          securityContext: &container {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
  rayClusterSpec:
    rayVersion: 2.61.0
    authOptions: {mode: token}
    headGroupSpec:         # coordinates and stores the run; has no workers
      rayStartParams: {num-cpus: "0", object-store-memory: "104857600"}
      template:
        spec:
          securityContext: *pod
          containers:
            - name: ray-head
              image: ripieno:0.7.0
              securityContext: *container
              env:
                - {name: RAY_JOB_STOP_WAIT_TIME_S, value: "30"}    # time to save the run when the job is stopped
              resources:
                requests: {cpu: 2, memory: 8Gi}
                limits: {memory: 8Gi}
              volumeMounts:
                - {name: state, mountPath: /state}
                - {name: shared-memory, mountPath: /dev/shm}
          volumes:
            - name: state
              persistentVolumeClaim: {claimName: fashion}
            - name: shared-memory
              emptyDir: {medium: Memory, sizeLimit: 2Gi}
    workerGroupSpecs:
      - groupName: workers
        replicas: 2
        minReplicas: 2
        maxReplicas: 2
        rayStartParams: {node-name: $KUBERNETES_NODE_NAME, object-store-memory: "104857600"}
        template:
          spec:
            terminationGracePeriodSeconds: 75
            securityContext: *pod
            containers:
              - name: ray-worker
                image: ripieno:0.7.0
                securityContext: *container
                env:
                  - {name: KUBERNETES_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
                  - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "45"}    # time to leave an evicted Pod
                resources:       # for GPUs, add nvidia.com/gpu: 1 to the limits, and to the entrypoint
                                 # --set resources.per_worker.gpu=0.5, which fits its four workers on two Pods
                  requests: {cpu: 2, memory: 8Gi}
                  limits: {cpu: 2, memory: 8Gi}
                volumeMounts:
                  - {name: shared-memory, mountPath: /dev/shm}
            volumes:
              - name: shared-memory
                emptyDir: {medium: Memory, sizeLimit: 2Gi}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: fashion
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 10Gi}}
