{{- if and (include "vela.isCluster" .) (.Values.broker.cluster).externalDomain }}
{{- range until (int (include "vela.replicas" .)) }}
{{- $pod := printf "%s-%d" (include "vela.name" $) . }}
---
# A client must reach the owner of its topic. The component label keeps a ServiceMonitor from scraping the pod twice.
apiVersion: v1
kind: Service
metadata:
  name: {{ $pod }}
  namespace: {{ $.Release.Namespace }}
  labels:
    {{- set (include "vela.labels" $ | fromYaml) "app.kubernetes.io/component" "external" | toYaml | nindent 4 }}
  annotations:
    {{- $own := dict "external-dns.alpha.kubernetes.io/hostname" (printf "%s.%s" $pod $.Values.broker.cluster.externalDomain) }}
    {{- merge $own ($.Values.broker.service.annotations | default dict) | toYaml | nindent 4 }}
spec:
  type: LoadBalancer
  {{- with $.Values.broker.service.loadBalancerSourceRanges }}
  loadBalancerSourceRanges: {{ toJson . }}
  {{- end }}
  publishNotReadyAddresses: true
  ports:
    {{- range $name, $port := include "vela.ports" $ | fromYaml }}
    - name: {{ $name }}
      port: {{ $port }}
      targetPort: {{ $name }}
    {{- end }}
  selector:
    statefulset.kubernetes.io/pod-name: {{ $pod }}
{{- end }}
{{- end }}
