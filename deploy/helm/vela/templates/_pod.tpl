{{/* Takes a list of an object as YAML, and of fields that are added to it or replace its own. */}}
{{- define "vela.withFields" -}}
{{- $object := first . | fromYaml -}}
{{- with $object.Error }}{{ fail . }}{{ end -}}
{{- range $name, $value := last . }}{{ $_ := set $object $name $value }}{{ end -}}
{{- toYaml $object -}}
{{- end }}

{{/* "true" if the chart mounts /tmp: `vela check --storage-url` and `vela undelete` need it, and the root is read-only. */}}
{{- define "vela.hasTmp" -}}
{{- $hasTmp := true -}}
{{- range .Values.broker.extraVolumeMounts }}{{ if eq (clean .mountPath) "/tmp" }}{{ $hasTmp = false }}{{ end }}{{ end -}}
{{- if $hasTmp }}true{{ end -}}
{{- end }}

{{- define "vela.pod" -}}
{{- $broker := .Values.broker }}
{{- $isCluster := include "vela.isCluster" . }}
{{- $secrets := include "vela.secrets" . | fromYaml }}
{{- $hasTmp := include "vela.hasTmp" . }}
{{- $hasEmptyDir := not (or $isCluster $broker.volumes.persistence) }}
automountServiceAccountToken: false
# Kubernetes would set VELA_BROKER_SERVICE_PORT for a Service called vela-broker, which is a setting of the broker.
enableServiceLinks: false
terminationGracePeriodSeconds: {{ $broker.gracePeriod }}
{{- with .Values.images.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
securityContext:
  {{- toYaml $broker.securityContext | nindent 2 }}
{{- with $broker.nodeSelector }}
nodeSelector:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- with $broker.tolerations }}
tolerations:
  {{- toYaml . | nindent 2 }}
{{- end }}
{{- if $isCluster }}
{{ include "vela.clusterPod" . }}
{{- end }}
{{- with $broker.serviceAccountName | default (and $isCluster ($broker.cluster).serviceAccountName) }}
serviceAccountName: {{ . | quote }}
{{- end }}
{{- with $broker.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{ include "vela.containers" . }}
{{- if or $hasTmp $hasEmptyDir $secrets $broker.extraVolumes }}
volumes:
  {{- range $folder, $secret := $secrets }}
  - name: {{ $folder }}
    secret:
      secretName: {{ $secret | quote }}
      {{- if eq $folder "database-password" }}
      # 0440: a password file that everybody can read is ignored.
      defaultMode: 288
      items: [{key: pgpass, path: pgpass}]
      {{- end }}
      {{- if and $isCluster (eq $folder "vela-tls") (not (hasKey $broker.configData "brokerClientTrustCertsFilePath")) }}
      # Without ca.crt the brokers could not call each other. kubelet starts no pod whose Secret lacks an item.
      items: [{key: ca.crt, path: ca.crt}, {key: tls.crt, path: tls.crt}, {key: tls.key, path: tls.key}]
      {{- end }}
  {{- end }}
  {{- if $hasTmp }}
  - name: vela-tmp
    emptyDir: {}
  {{- end }}
  {{- if $hasEmptyDir }}
  - name: {{ $broker.volumes.data.name }}
    emptyDir:
      sizeLimit: {{ $broker.volumes.data.size }}
  {{- end }}
  {{- with $broker.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
{{- end }}

{{/* The pod's fields `initContainers` and `containers`. */}}
{{- define "vela.containers" -}}
{{- $broker := .Values.broker }}
{{- $container := include "vela.withFields" (list (include "vela.container" .) $broker.containerSpec) | fromYaml }}
{{- $first := $broker.initContainers | default list }}
{{- if ($broker.restore).enabled }}
{{- if include "vela.isCluster" . }}{{ fail "broker.restore is for a single broker: docs/cluster-restore.md has a cluster's restore" }}{{ end }}
{{- $url := required "broker.restore needs broker.configData.storageUrl" ($broker.configData).storageUrl }}
{{- $restore := pick $container "image" "imagePullPolicy" "env" "envFrom" "resources" "securityContext" "volumeMounts" }}
{{- $args := concat (list "restore" "--storage-url" $url) ($broker.restore.extraArgs | default list) }}
{{- $first = append $first (merge (dict "name" "restore" "args" $args) $restore) }}
{{- end }}
{{- with $first }}
initContainers:
  {{- toYaml . | nindent 2 }}
{{- end }}
containers:
  {{- prepend ($broker.extraContainers | default list) $container | toYaml | nindent 2 }}
{{- end }}

{{- define "vela.container" -}}
{{- $broker := .Values.broker }}
{{- $isCluster := include "vela.isCluster" . }}
{{- $secrets := include "vela.secrets" . | fromYaml }}
{{- $hasTmp := include "vela.hasTmp" . }}
{{- $ports := include "vela.ports" . | fromYaml }}
name: broker
image: "{{ .Values.images.broker.repository }}:{{ .Values.images.broker.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.images.broker.pullPolicy }}
{{- if and $isCluster ($broker.cluster).credentialsSecret }}
envFrom:
  - secretRef:
      name: {{ $broker.cluster.credentialsSecret | quote }}
{{- end }}
env:
  {{- include "vela.env" . | nindent 2 }}
ports:
  {{- range $name, $port := $ports }}
  - name: {{ $name }}
    containerPort: {{ $port }}
  {{- end }}
{{- range $kind, $probe := $broker.probe }}
{{- if $probe.enabled }}
{{ $kind }}Probe:
  {{- include "vela.probe" (list $ $kind $probe) | nindent 2 }}
{{- end }}
{{- end }}
resources:
  {{- toYaml $broker.resources | nindent 2 }}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
volumeMounts:
  {{- if not $isCluster }}
  - name: {{ $broker.volumes.data.name }}
    mountPath: /data
  {{- end }}
  {{- if $hasTmp }}
  - name: vela-tmp
    mountPath: /tmp
  {{- end }}
  {{- range $folder, $_ := $secrets }}
  - name: {{ $folder }}
    mountPath: /secrets/{{ $folder }}
    readOnly: true
  {{- end }}
  {{- with $broker.extraVolumeMounts }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}

{{/* The variables with which commands in the pod reach its broker, as JSON. Takes a list of the root context and the settings. */}}
{{- define "vela.commandEnv" -}}
{{- $root := first . -}}
{{- $settings := last . -}}
{{- $ports := include "vela.ports" $root | fromYaml -}}
{{- $plain := has ($settings.bindAddress | default "::") (list "::" "0.0.0.0") | ternary "127.0.0.1" $settings.bindAddress -}}
{{- /* The certificate has the advertised name. */ -}}
{{- $named := $settings.advertisedAddress | default (printf "%s.%s" (include "vela.name" $root) $root.Release.Namespace) -}}
{{- $all := dict "PULSAR_URL" (printf "pulsar+ssl://%s:%d" $named (int $ports.pulsarssl)) "PULSAR_WEB_URL" (printf "https://%s:%d" $named (int $ports.https)) -}}
{{- with $ports.pulsar }}{{ $_ := set $all "PULSAR_URL" (printf "pulsar://%s:%d" $plain (int .)) }}{{ end -}}
{{- with $ports.http }}{{ $_ := set $all "PULSAR_WEB_URL" (printf "http://%s:%d" $plain (int .)) }}{{ end -}}
{{- with and (not (and $ports.pulsar $ports.http)) $settings.brokerClientTrustCertsFilePath }}{{ $_ := set $all "PULSAR_TLS_TRUST_CERT_PATH" . }}{{ end -}}
{{- range $root.Values.broker.extraEnvs }}{{ $_ := unset $all .name }}{{ end -}}
{{- toJson $all -}}
{{- end }}

{{- define "vela.env" -}}
{{- $broker := .Values.broker }}
{{- $isCluster := include "vela.isCluster" . }}
{{- $ports := include "vela.ports" . | fromYaml }}
{{- $settings := include (empty $isCluster | ternary "vela.settings" "vela.clusterSettings") . | fromJson }}
{{- if $isCluster }}
- name: POD_NAME
  valueFrom: {fieldRef: {fieldPath: metadata.name}}
- name: POD_IP
  valueFrom: {fieldRef: {fieldPath: status.podIP}}
{{- else }}
- name: VELA_DATA_DIR
  value: /data
{{- end }}
- name: VELA_BROKER_SERVICE_PORT
  value: {{ $ports.pulsar | default "off" | quote }}
- name: VELA_WEB_SERVICE_PORT
  value: {{ $ports.http | default "off" | quote }}
{{- range $name, $value := $settings }}
- name: VELA_{{ $name | snakecase | upper }}
  value: {{ $value | quote }}
{{- end }}
{{- range $name, $value := include "vela.commandEnv" (list . $settings) | fromJson }}
- name: {{ $name }}
  value: {{ $value | quote }}
{{- end }}
{{- with include "vela.journalEnv" . | trim }}
{{- . | nindent 0 }}
{{- end }}
{{- with $broker.extraEnvs }}
{{- toYaml . | nindent 0 }}
{{- end }}
{{- end }}
