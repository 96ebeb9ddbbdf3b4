{{- if not .Values.ray.address }}
# Ray and the engines use dynamic ports, so a release's Pods can reach each other on any port, and other clients only on
# the service ports. An external Ray cluster gets no policy, because its nodes must connect to the engines too.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}
  labels: {{- include "ripieno.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {app.kubernetes.io/instance: {{ .Release.Name }}}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {app.kubernetes.io/instance: {{ .Release.Name }}}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ .Release.Name }}-controller
  labels: {{- include "ripieno.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels: {{- include "ripieno.labels" . | nindent 6 }}
      app.kubernetes.io/component: controller
  policyTypes: [Ingress]
  ingress:
    - ports: [{port: grpc}, {port: metrics}{{ if (.Values.ui).enabled }}, {port: ui}{{ end }}{{ if (.Values.rayJobs).enabled }}, {port: ray-jobs}{{ end }}]
{{- end }}
