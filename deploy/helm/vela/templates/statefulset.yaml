{{- $broker := .Values.broker }}
{{- $ports := include "vela.ports" . | fromYaml }}
{{- $isCluster := include "vela.isCluster" . }}
{{- $settings := $broker.configData }}
{{- if $isCluster }}{{ $settings = include "vela.clusterSettings" . | fromJson }}{{ end }}
{{- $secrets := include "vela.secrets" . | fromYaml }}
{{- $hasEmptyDir := not (or $isCluster $broker.volumes.persistence) }}
{{- /* `vela check --storage-url` needs /tmp, and the root is read-only. */}}
{{- $hasTmp := not $isCluster }}
{{- range $broker.extraVolumeMounts }}{{ if eq (clean .mountPath) "/tmp" }}{{ $hasTmp = false }}{{ end }}{{ end }}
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
  replicas: {{ include "vela.replicas" . }}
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
        {{- toYaml $broker.securityContext | nindent 8 }}
      {{- with $broker.nodeSelector }}
      nodeSelector:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- with $broker.tolerations }}
      tolerations:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      {{- if $isCluster }}
      {{- include "vela.clusterPod" . | nindent 6 }}
      {{- end }}
      {{- with $broker.serviceAccountName | default (and $isCluster ($broker.cluster).serviceAccountName) }}
      serviceAccountName: {{ . | quote }}
      {{- end }}
      {{- with $broker.initContainers }}
      initContainers:
        {{- toYaml . | nindent 8 }}
      {{- end }}
      containers:
        - name: broker
          image: "{{ .Values.images.broker.repository }}:{{ .Values.images.broker.tag | default .Chart.AppVersion }}"
          imagePullPolicy: {{ .Values.images.broker.pullPolicy }}
          {{- if and $isCluster ($broker.cluster).credentialsSecret }}
          envFrom:
            - secretRef:
                name: {{ $broker.cluster.credentialsSecret | quote }}
          {{- end }}
          env:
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
              value: {{ (kindIs "string" $value | ternary $value (toJson $value)) | quote }}
            {{- end }}
            {{- with include "vela.journalEnv" . | trim }}
            {{- . | nindent 12 }}
            {{- end }}
            {{- with $broker.extraEnvs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          ports:
            {{- range $name, $port := $ports }}
            - name: {{ $name }}
              containerPort: {{ $port }}
            {{- end }}
          {{- range $kind, $probe := $broker.probe }}
          {{- if $probe.enabled }}
          {{ $kind }}Probe:
            {{- include "vela.probe" (list $ $kind $probe) | nindent 12 }}
          {{- end }}
          {{- end }}
          resources:
            {{- toYaml $broker.resources | nindent 12 }}
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          {{- if or (not $isCluster) $secrets $broker.extraVolumeMounts }}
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
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- end }}
      {{- if or $hasTmp $hasEmptyDir $secrets $broker.extraVolumes }}
      volumes:
        {{- range $folder, $secret := $secrets }}
        - name: {{ $folder }}
          secret:
            secretName: {{ $secret | quote }}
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
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- end }}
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
