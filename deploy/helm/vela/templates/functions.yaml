{{- if (.Values.components).functions }}
{{- if not .Values.images.functions }}{{ fail "the values lack the defaults of functions: upgrade without --reuse-values" }}{{ end }}
{{- $name := include "vela.functionsName" . }}
{{- $labels := set (include "vela.labels" . | fromYaml) "app.kubernetes.io/component" "functions" }}
{{- $selector := set (include "vela.selector" . | fromYaml) "app.kubernetes.io/component" "functions" }}
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  # A worker that returns under its name keeps its functions.
  serviceName: {{ $name }}-headless
  podManagementPolicy: Parallel
  replicas: {{ empty .Values.broker.stopped | ternary .Values.functions.replicaCount 0 }}
  selector:
    matchLabels: {{ toJson $selector }}
  template:
    metadata:
      labels: {{ toJson $labels }}
    spec:
      {{- include "vela.withFields" (list (include "vela.functionsPod" .) .Values.functions.podSpec) | nindent 6 }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  ports: [{name: http, port: 6750, targetPort: http}]
  selector: {{ toJson $selector }}
---
# Workers call each other by the names of their pods.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-headless
  namespace: {{ .Release.Namespace }}
  labels: {{ toJson $labels }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ toJson $selector }}
{{- end }}
