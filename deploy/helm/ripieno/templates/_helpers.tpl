{{/* Values that earlier charts lacked are read with `dig` or `default`, because --reuse-values leaves them unset. */}}

{{- define "ripieno.labels" -}}
app.kubernetes.io/name: ripieno
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Settings of every Pod: no root user, no Kubernetes API token, and no environment variables from the namespace's
     Services, such as MLFLOW_PORT. */}}
{{- define "ripieno.pod" -}}
serviceAccountName: {{ .Release.Name }}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  runAsUser: 1000
  fsGroup: 1000
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
{{- end }}

{{- define "ripieno.container" -}}
image: {{ regexMatch "[:@][^/]*$" .Values.image | ternary .Values.image (printf "%s:%s" .Values.image .Chart.AppVersion) | quote }}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: {drop: [ALL]}
{{- end }}

{{/* A Pod's spec with the user's additions. Takes a list: the root, the spec as YAML, and the values of the controller
     or of a worker group. The first container gets the variables and mounts. Lists are concatenated, and a variable
     replaces an earlier one with the same name. */}}
{{- define "ripieno.extend" -}}
{{- $values := (index . 0).Values }}
{{- $spec := index . 1 | fromYaml }}
{{- $own := index . 2 }}
{{- $container := first $spec.containers }}
{{- range $source := list $values $own }}
  {{- range $variable := $source.env }}
    {{- $kept := list }}
    {{- range $container.env }}{{ if ne .name $variable.name }}{{ $kept = append $kept . }}{{ end }}{{ end }}
    {{- $_ := set $container "env" (append $kept $variable) }}
  {{- end }}
  {{- with $source.envFrom }}{{ $_ := set $container "envFrom" (concat (default list $container.envFrom) .) }}{{ end }}
  {{- with $source.volumeMounts }}{{ $_ := set $container "volumeMounts" (concat $container.volumeMounts .) }}{{ end }}
  {{- with $source.volumes }}{{ $_ := set $spec "volumes" (concat $spec.volumes .) }}{{ end }}
{{- end }}
{{- range $key, $value := $own.pod }}
  {{- if kindIs "slice" (get $spec $key) }}{{ $_ := set $spec $key (concat (get $spec $key) $value) }}
  {{- else }}{{ $_ := mergeOverwrite $spec (dict $key (deepCopy $value)) }}
  {{- end }}
{{- end }}
{{- $volumes := list }}
{{- range $spec.volumes }}
  {{- if has .name $volumes }}{{ fail (printf "a Pod has two volumes named %s: rename yours" .name) }}{{ end }}
  {{- $volumes = append $volumes .name }}
{{- end }}
{{- range $container.volumeMounts }}
  {{- if not (has .name $volumes) }}{{ fail (printf "volumeMounts names the unknown volume %s: add it to volumes" .name) }}{{ end }}
{{- end }}
{{- toYaml $spec }}
{{- end }}

{{/* Not empty if the chart starts its own MLflow server. `mlflow.enabled` overrides the default. */}}
{{- define "ripieno.bundlesMlflow" -}}
{{- if dig "enabled" (not .Values.mlflow.uri) .Values.mlflow }}true{{ end }}
{{- end }}

{{/* The MLflow URI for runs whose spec names none. */}}
{{- define "ripieno.mlflow" -}}
{{- if include "ripieno.bundlesMlflow" . }}http://{{ .Release.Name }}-mlflow:5000
{{- else }}{{ .Values.mlflow.uri | default "sqlite:////state/mlflow.db" }}
{{- end }}
{{- end }}
