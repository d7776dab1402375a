{{- with .Values.broker.serviceMonitor }}
{{- if .enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "vela.name" $ }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- include "vela.labels" $ | nindent 4 }}
    {{- with .labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  {{- with .jobLabel }}
  jobLabel: {{ . }}
  {{- end }}
  selector:
    matchLabels:
      {{- include "vela.selector" $ | nindent 6 }}
  endpoints:
    {{- if (include "vela.ports" $ | fromYaml).http }}
    - port: http
    {{- else }}
    - port: https
      scheme: https
      {{- if .tlsConfig }}
      tlsConfig:
        {{- toYaml .tlsConfig | nindent 8 }}
      {{- else if $.Values.broker.tlsSecret }}
      tlsConfig:
        ca: {secret: {name: {{ quote $.Values.broker.tlsSecret }}, key: ca.crt}}
        # Prometheus calls a pod by its address, which the certificate lacks.
        serverName: {{ include "vela.name" $ }}.{{ $.Release.Namespace }}
      {{- end }}
    {{- end }}
      path: /metrics
      {{- with .tokenSecret }}
      authorization:
        credentials: {name: {{ quote . }}, key: token}
      {{- end }}
      {{- if ($.Values.broker.prometheusRule).enabled }}
      relabelings:
        - {action: replace, targetLabel: vela_release, replacement: {{ include "vela.release" $ | quote }}}
      {{- end }}
      # Else the namespace of Kubernetes replaces that of each topic, by which boards select.
      honorLabels: true
      interval: {{ .interval }}
      scrapeTimeout: {{ .scrapeTimeout }}
      {{- with .metricRelabelings }}
      metricRelabelings:
        {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
{{- end }}
