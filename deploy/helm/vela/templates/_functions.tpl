{{- define "vela.functionsName" -}}
{{- printf "%s-functions" (include "vela.name" . | trimSuffix (printf "-%s" .Values.broker.component)) -}}
{{- end }}

{{/* The Secrets that a worker mounts, as YAML: by the one key that it takes of each, which becomes a file in /secrets. */}}
{{- define "vela.functionsSecrets" -}}
{{- $ports := include "vela.ports" . | fromYaml -}}
{{- with .Values.functions.tokenSecret }}
token: {{ quote . }}
{{- end }}
{{- with .Values.functions.tokenKeySecret | default (index (include "vela.secrets" . | fromYaml) "token-key") }}
secret.key: {{ quote . }}
{{- end }}
{{- with and (not (and $ports.pulsar $ports.http)) .Values.broker.tlsSecret }}
ca.crt: {{ quote . }}
{{- end }}
{{- end }}

{{/* The settings of a worker, as JSON: functions.configData, and what it leaves to the chart. */}}
{{- define "vela.functionsSettings" -}}
{{- $given := .Values.functions.configData | default dict -}}
{{- $secrets := include "vela.functionsSecrets" . | fromYaml -}}
{{- $ports := include "vela.ports" . | fromYaml -}}
{{- $broker := printf "%s.%s" (include "vela.name" .) .Release.Namespace -}}
{{- $host := printf "$(POD_NAME).%s-headless.%s.svc.%s" (include "vela.functionsName" .) .Release.Namespace .Values.clusterDomain -}}
{{- $all := dict "workerId" "$(POD_NAME)" "workerHostname" $host -}}
{{- $_ := set $all "pulsarServiceUrl" (printf "%s://%s:%d" (empty $ports.pulsar | ternary "pulsar+ssl" "pulsar") $broker (int (or $ports.pulsar $ports.pulsarssl))) -}}
{{- $_ := set $all "pulsarWebServiceUrl" (printf "%s://%s:%d" (empty $ports.http | ternary "https" "http") $broker (int (or $ports.http $ports.https))) -}}
{{- if not $ports.pulsar }}{{ $_ := set $all "useTls" true }}{{ end -}}
{{- if index $secrets "ca.crt" -}}
{{- $all = merge $all (dict "brokerClientTrustCertsFilePath" "/secrets/ca.crt" "tlsTrustCertsFilePath" "/secrets/ca.crt") -}}
{{- end -}}
{{- if $secrets.token -}}
{{- if not (or (index $secrets "secret.key") $given.properties) }}{{ fail "functions.tokenSecret needs functions.tokenKeySecret" }}{{ end -}}
{{- $all = merge $all (dict "authenticationEnabled" true "authorizationEnabled" true "brokerClientAuthenticationParameters" "file:///secrets/token") -}}
{{- $_ := set $all "properties" (dict "tokenSecretKey" "file:///secrets/secret.key") -}}
{{- with (.Values.broker.configData).superUserRoles }}{{ $_ := set $all "superUserRoles" (regexSplit " *, *" (toString .) -1) }}{{ end -}}
{{- else if not (hasKey $given "authenticationEnabled") -}}
{{- fail "components.functions needs functions.tokenSecret, or authenticationEnabled: true or false in functions.configData" -}}
{{- end -}}
{{- range $name, $value := $given }}{{ $_ := set $all $name $value }}{{ end -}}
{{- toJson $all -}}
{{- end }}

{{- define "vela.functionsPod" -}}
{{- $functions := .Values.functions }}
{{- $secrets := include "vela.functionsSecrets" . | fromYaml }}
automountServiceAccountToken: false
enableServiceLinks: false
{{- with .Values.images.imagePullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ . }}
  {{- end }}
{{- end }}
securityContext: {{ toJson $functions.securityContext }}
containers:
  - name: worker
    image: "{{ .Values.images.functions.repository }}:{{ .Values.images.functions.tag | default .Chart.AppVersion }}"
    imagePullPolicy: {{ .Values.images.functions.pullPolicy }}
    args:
      {{- range $name, $value := include "vela.functionsSettings" . | fromJson }}
      - {{ printf "%s=%s" $name (toJson $value) | quote }}
      {{- end }}
    env:
      - name: POD_NAME
        valueFrom: {fieldRef: {fieldPath: metadata.name}}
      {{- with $functions.extraEnvs }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
    ports: [{name: http, containerPort: 6750}]
    # The port opens when the worker has read its topics.
    readinessProbe:
      tcpSocket: {port: http}
    resources: {{ toJson $functions.resources }}
    securityContext:
      allowPrivilegeEscalation: false
      readOnlyRootFilesystem: true
      capabilities:
        drop: [ALL]
    volumeMounts:
      - {name: tmp, mountPath: /tmp}
      {{- if $secrets }}
      - {name: secrets, mountPath: /secrets, readOnly: true}
      {{- end }}
      {{- with $functions.extraVolumeMounts }}
      {{- toYaml . | nindent 6 }}
      {{- end }}
volumes:
  - {name: tmp, emptyDir: {}}
  {{- if $secrets }}
  - name: secrets
    projected:
      sources:
        {{- range $key, $secret := $secrets }}
        - secret: {name: {{ quote $secret }}, items: [{key: {{ $key }}, path: {{ $key }}}]}
        {{- end }}
  {{- end }}
  {{- with $functions.extraVolumes }}
  {{- toYaml . | nindent 2 }}
  {{- end }}
{{- end }}
