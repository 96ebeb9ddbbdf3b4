{{- define "ripieno.stopDelay" }}{{ dig "stopDelaySeconds" 45 .Values.ray | int }}{{ end }}

{{/* The start of a Ray node's Pod spec. The caller appends the container's name, resources and mounts. */}}
{{- define "ripieno.rayPod" -}}
{{- include "ripieno.pod" . }}
terminationGracePeriodSeconds: {{ add (include "ripieno.stopDelay" .) 30 }}
containers:
  - {{ include "ripieno.container" . | indent 4 | trim }}
{{- end }}

{{/* On SIGTERM, `ray start` drains its node, and exits once that is idle. A preStop hook would delay the drain. */}}
{{- define "ripieno.workerPod" -}}
{{- $root := index . 0 }}
{{- $group := index . 1 }}
{{- include "ripieno.rayPod" $root }}
    name: ray-worker
    env:
      - {name: KUBERNETES_NODE_NAME, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}
      - {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: {{ include "ripieno.stopDelay" $root | quote }}}
    resources:
      requests: {{- toYaml $group.resources | nindent 8 }}
      limits: {{- toYaml $group.resources | nindent 8 }}
    volumeMounts:
      - {name: state, mountPath: /state}
      - {name: shared-memory, mountPath: /dev/shm}
volumes:
  - name: state
    persistentVolumeClaim: {claimName: {{ $root.Release.Name }}-state}
  - name: shared-memory
    emptyDir: {medium: Memory, sizeLimit: {{ $root.Values.sharedMemory }}}
{{- end }}

{{- if not .Values.ray.address }}
# The Ray cluster for the runs. KubeRay starts Ray in the containers and passes the token to them.
apiVersion: ray.io/v1
kind: RayCluster
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "ripieno.labels" . | nindent 4 }}
spec:
  rayVersion: 2.61.0
  authOptions: {mode: token, secretName: {{ .Values.secret }}}
  upgradeStrategy: {type: Recreate}    # otherwise only the controller would get a new image
  headGroupSpec:
    # The head has no /state. It offers no CPUs and no memory, so that neither workers nor engines are placed on it.
    rayStartParams: {num-cpus: "0", memory: "0", object-store-memory: "104857600"}
    template:
      metadata:
        labels: {app.kubernetes.io/instance: {{ .Release.Name }}}    # KubeRay sets the others
      spec: {{- include "ripieno.rayPod" . | nindent 8 }}
            name: ray-head
            # A drain would end the idle head at once, while the runs need it to stop.
            lifecycle: {preStop: {exec: {command: [sleep, {{ include "ripieno.stopDelay" . | quote }}]}}}
            resources:
              requests: {cpu: 1, memory: 4Gi}
              limits: {memory: 4Gi}
            volumeMounts:
              - {name: shared-memory, mountPath: /dev/shm}
        volumes:
          - name: shared-memory
            emptyDir: {medium: Memory, sizeLimit: {{ .Values.sharedMemory }}}
  workerGroupSpecs:
    {{- range $name, $group := merge (dict "workers" (omit .Values.ray "groups")) (.Values.ray.groups | default dict) }}
    - groupName: {{ quote $name }}
      replicas: {{ $group.workers }}
      minReplicas: {{ $group.workers }}
      maxReplicas: {{ $group.workers }}
      # KubeRay passes these through bash. With its machine's name, a new Pod keeps the previous one's cordon.
      rayStartParams: {node-name: $KUBERNETES_NODE_NAME, object-store-memory: "104857600"}
      {{- with $group.labels }}
      labels: {{- toYaml . | nindent 8 }}
      {{- end }}
      template:
        metadata:
          labels: {app.kubernetes.io/instance: {{ $.Release.Name }}}
        spec: {{- include "ripieno.extend" (list $ (include "ripieno.workerPod" (list $ $group)) $group) | nindent 10 }}
    {{- end }}
{{- else if .Values.ray.groups }}
{{- fail "ray.groups has no effect on the existing cluster at ray.address: remove one of them" }}
{{- end }}
