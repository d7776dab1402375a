apiVersion: v1
kind: Service
metadata:
  name: {{ include "vela.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- include "vela.labels" . | nindent 4 }}
  {{- with .Values.broker.service.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ .Values.broker.service.type }}
  ports:
    - name: pulsar
      port: {{ .Values.broker.ports.pulsar }}
      targetPort: pulsar
    - name: http
      port: {{ .Values.broker.ports.http }}
      targetPort: http
    {{- range $name, $setting := dict "pulsarssl" "brokerServicePortTls" "https" "webServicePortTls" }}
    {{- $port := get ($.Values.broker.configData | default dict) $setting | int }}
    {{- if gt $port 0 }}
    - name: {{ $name }}
      port: {{ $port }}
    {{- end }}
    {{- end }}
  selector:
    {{- include "vela.selector" . | nindent 4 }}
