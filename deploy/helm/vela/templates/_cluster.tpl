{{/* "true" if the settings make the brokers a cluster, by the broker's own rule; else empty. */}}
{{- define "vela.isCluster" -}}
{{- $settings := .Values.broker.configData | default dict -}}
{{- if and $settings.storageUrl (regexMatch "^(etcd:|postgres(ql)?://)" (toString $settings.metadataStoreUrl)) }}true{{ end -}}
{{- end }}

{{- define "vela.replicas" -}}
{{- $broker := .Values.broker -}}
{{- if include "vela.isCluster" . -}}
{{- if lt (int $broker.gracePeriod) 30 }}{{ fail "broker.gracePeriod must be at least 30 in a cluster" }}{{ end -}}
{{- $broker.replicaCount | default 3 -}}
{{- else if gt (int $broker.replicaCount) 1 -}}
{{- fail "broker.replicaCount needs a cluster: set storageUrl and metadataStoreUrl in broker.configData" -}}
{{- else -}}
1
{{- end -}}
{{- end }}

{{/* The Secrets that a broker mounts, as YAML, by their folders in /secrets. */}}
{{- define "vela.secrets" -}}
{{- $mounted := dict -}}
{{- with .Values.broker.tlsSecret }}{{ $_ := set $mounted "vela-tls" . }}{{ end -}}
{{- if include "vela.isCluster" . -}}
{{- with .Values.broker.cluster -}}
{{- $etcd := dict "etcd-authority" .etcdAuthoritySecret "etcd-certificate" .etcdCertificateSecret "etcd-password" .etcdPasswordSecret -}}
{{- $tokens := dict "token-key" .tokenKeySecret "token-alternate-key" .tokenAlternateKeySecret -}}
{{- $database := dict "journal-authority" .journalAuthoritySecret "database-password" .databasePasswordSecret -}}
{{- range $folder, $secret := merge $database $etcd $tokens -}}
{{- if $secret }}{{ $_ := set $mounted $folder $secret }}{{ end -}}
{{- end -}}
{{- end -}}
{{- end -}}
{{- toYaml $mounted -}}
{{- end }}

{{/* The settings of a broker of a cluster, as JSON: configData, and what it leaves to the chart. */}}
{{- define "vela.clusterSettings" -}}
{{- $given := include "vela.settings" . | fromJson -}}
{{- $secrets := include "vela.secrets" . | fromYaml -}}
{{- $all := dict "advertisedAddress" (printf "$(POD_NAME).%s.%s.svc.%s" (include "vela.headlessName" .) .Release.Namespace .Values.clusterDomain) -}}
{{- with $domain := (.Values.broker.cluster).externalDomain -}}
{{- $listeners := list -}}
{{- range $name, $port := include "vela.ports" $ | fromYaml -}}
{{- $listeners = append $listeners (printf "external:%s://$(POD_NAME).%s:%d" (replace "ssl" "+ssl" $name) $domain (int $port)) -}}
{{- end -}}
{{- $_ := set $all "advertisedListeners" (join "," $listeners) -}}
{{- end -}}
{{- if index $secrets "token-key" -}}
{{- $all = merge $all (dict "authenticationEnabled" true "authenticationProviders" "token" "authorizationEnabled" true "superUserRoles" "admin") -}}
{{- $all = merge $all (dict "tokenSecretKey" "file:///secrets/token-key/secret.key") -}}
{{- else if not (hasKey $given "authenticationEnabled") -}}
{{- fail "a cluster needs broker.cluster.tokenKeySecret, or authenticationEnabled: true or false in broker.configData" -}}
{{- end -}}
{{- if index $secrets "token-alternate-key" -}}
{{- $_ := set $all "tokenAlternateSecretKey" "file:///secrets/token-alternate-key/secret.key" -}}
{{- end -}}
{{- if index $secrets "etcd-password" -}}
{{- $_ := set $all "etcdPassword" "file:///secrets/etcd-password/password" -}}
{{- end -}}
{{- if index $secrets "etcd-authority" -}}
{{- $_ := set $all "etcdTrustCertsFilePath" "/secrets/etcd-authority/ca.crt" -}}
{{- end -}}
{{- if index $secrets "etcd-certificate" -}}
{{- $all = merge $all (dict "etcdCertificateFilePath" "/secrets/etcd-certificate/tls.crt" "etcdKeyFilePath" "/secrets/etcd-certificate/tls.key") -}}
{{- end -}}
{{- range $name, $value := $given }}{{ $_ := set $all $name $value }}{{ end -}}
{{- /* There is no volume on which a broker could keep a key of its own making. */ -}}
{{- toJson (set $all "authenticationBootstrap" false) -}}
{{- end }}

{{/* The variables that lead to PostgreSQL. */}}
{{- define "vela.journalEnv" -}}
{{- $cluster := .Values.broker.cluster | default dict -}}
{{- $url := (.Values.broker.configData).journalUrl | default "" | toString -}}
{{- /* Kubernetes replaces $(NAME), so that is no password yet. */ -}}
{{- range $name := list "journalUrl" "metadataStoreUrl" -}}
{{- $given := get ($.Values.broker.configData | default dict) $name | toString -}}
{{- if regexMatch "^postgres(ql)?://([^/?@:]*:[^/@]+@|.*[?&]password=[^&])" (regexReplaceAll "\\$\\(\\w+\\)" $given "") -}}
{{- fail (printf "broker.configData.%s has a password: put that into broker.cluster.databasePasswordSecret" $name) -}}
{{- end -}}
{{- end -}}
{{- with $cluster.journalUrlSecret -}}
{{- if $url }}{{ fail "set only one of broker.cluster.journalUrlSecret and broker.configData.journalUrl" }}{{ end -}}
{{- if not (include "vela.isCluster" $) -}}
{{- fail "broker.cluster.journalUrlSecret needs a cluster: set storageUrl and metadataStoreUrl in broker.configData" -}}
{{- end }}
- name: VELA_JOURNAL_URL
  valueFrom: {secretKeyRef: {name: {{ quote . }}, key: {{ $cluster.journalUrlSecretKey | default "uri" | quote }}}}
{{- end }}
{{- if index (include "vela.secrets" . | fromYaml) "database-password" }}
- name: PGPASSFILE
  value: /secrets/database-password/pgpass
{{- end }}
{{- if index (include "vela.secrets" . | fromYaml) "journal-authority" }}
- name: PGSSLROOTCERT
  value: /secrets/journal-authority/ca.crt
- name: PGSSLMODE
  value: verify-full
{{- end }}
{{- end }}

{{/* What the pod of a cluster has beyond that of a single broker. */}}
{{- define "vela.clusterPod" -}}
{{- $cluster := .Values.broker.cluster | default dict -}}
{{- $zones := dict "topologyKey" "topology.kubernetes.io/zone" "maxSkew" 1 "whenUnsatisfiable" "ScheduleAnyway" -}}
{{- $brokers := dict "matchLabels" (include "vela.selector" . | fromYaml) -}}
topologySpreadConstraints:
  {{- range .Values.broker.topologySpreadConstraints | default (list $zones) }}
  - {{ set (deepCopy .) "labelSelector" (.labelSelector | default $brokers) | toJson }}
  {{- end }}
affinity:
  {{- with $cluster.affinity }}
  {{- toYaml . | nindent 2 }}
  {{- else }}
  podAntiAffinity:
    preferredDuringSchedulingIgnoredDuringExecution:
      - weight: 100
        podAffinityTerm:
          topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels:
              {{- include "vela.selector" . | nindent 14 }}
  {{- end }}
{{- end }}
