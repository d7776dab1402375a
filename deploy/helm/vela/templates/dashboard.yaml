{{- if (.Values.broker.dashboard).enabled }}
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "vela.name" . }}-dashboard
  namespace: {{ .Release.Namespace }}
  labels:
    {{- $selected := .Values.broker.dashboard.labels | default (dict "grafana_dashboard" "1") }}
    {{- merge (include "vela.labels" . | fromYaml) $selected | toYaml | nindent 4 }}
data:
  vela.json: {{ .Files.Get "files/grafana.json" | fromJson | toJson | quote }}
{{- end }}
