{{- $broker := .Values.broker }}
{{- $isCluster := include "vela.isCluster" . }}
{{- $installed := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "vela.name" .) }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ include "vela.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "vela.labels" . | nindent 4 }}
spec:
  # Kubernetes refuses a change of this field, so an upgrade keeps its value.
  serviceName: {{ dig "spec" "serviceName" (include "vela.headlessName" .) $installed }}
  {{- if $isCluster }}
  # No broker waits for another one to start. An upgrade still restarts them one at a time.
  podManagementPolicy: Parallel
  minReadySeconds: {{ ($broker.cluster).minReadySeconds | int }}
  {{- else }}
  # One broker: what it stores is in its own volume.
  {{- end }}
  replicas: {{ empty $broker.stopped | ternary (include "vela.replicas" .) 0 }}
  selector:
    matchLabels:
      {{- include "vela.selector" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- merge (include "vela.labels" . | fromYaml) ($broker.podLabels | default dict) | toYaml | nindent 8 }}
      {{- with $broker.annotations }}
      annotations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "vela.withFields" (list (include "vela.pod" .) $broker.podSpec) | nindent 6 }}
  {{- if and $broker.volumes.persistence (not $isCluster) }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: {{ $broker.volumes.data.name }}
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $broker.volumes.data.storageClassName }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ $broker.volumes.data.size }}
  {{- end }}
