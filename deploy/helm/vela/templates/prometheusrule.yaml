{{- $broker := .Values.broker }}
{{- if ($broker.prometheusRule).enabled }}
{{- if not $broker.serviceMonitor.enabled }}{{ fail "broker.prometheusRule needs broker.serviceMonitor.enabled" }}{{ end }}
{{- $release := include "vela.release" . }}
{{- $disabled := $broker.prometheusRule.disabledAlerts | default list }}
{{- $unknown := $disabled }}
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata:
  name: {{ include "vela.name" . }}
  namespace: {{ .Release.Namespace }}
  labels:
    {{- merge (include "vela.labels" . | fromYaml) ($broker.prometheusRule.labels | default dict) ($broker.serviceMonitor.labels | default dict) | toYaml | nindent 4 }}
spec:
  groups:
    {{- range (.Files.Get "files/alerts.yaml" | fromYaml).groups }}
    - name: {{ .name }}
      rules:
        {{- range .rules }}
        {{- $unknown = without $unknown .alert }}
        {{- if not (has .alert $disabled) }}
        {{- $expr := regexReplaceAll `\bup\{[^}]*\}` .expr "up" }}
        {{- if eq .alert "VelaClusterBrokersMissing" }}
        {{- $expr = regexReplaceAll "< .*" $expr (print "< " (include "vela.replicas" $)) }}
        {{- end }}
        {{- /* Otherwise the brokers of another release would hide that these are gone, and raise each alert twice. */}}
        {{- $expr = regexReplaceAll `\b(up|(vela|pulsar|process)_\w+)\b` $expr (printf "${1}{vela_release=%q}" $release) | replace "}{" ", " }}
        {{- $_ := set .labels "vela_release" $release }}
        {{- set . "expr" $expr | list | toYaml | nindent 8 }}
        {{- end }}
        {{- end }}
    {{- end }}
{{- with $unknown }}{{ fail (printf "broker.prometheusRule.disabledAlerts: there is no alert %s" (join ", " .)) }}{{ end }}
{{- end }}
