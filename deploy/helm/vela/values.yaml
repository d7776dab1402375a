# Values have the names of Apache Pulsar's chart where they mean the same. values.schema.json refuses others.

# The DNS domain of Kubernetes. A broker of a cluster advertises POD.HEADLESS-SERVICE.NAMESPACE.svc.DOMAIN, unless
# configData has an advertisedAddress, in which $(POD_NAME) and $(POD_IP) are replaced.
clusterDomain: cluster.local

components:
  # Apache Pulsar's functions worker, for functions and connectors: docs/functions.md.
  functions: false

images:
  broker:
    # Where you have pushed the image: see deploy/container/Dockerfile.
    repository: vela
    # The chart's appVersion if empty.
    tag: ""
    pullPolicy: IfNotPresent
  functions:
    # See deploy/functions/Dockerfile.
    repository: vela-functions
    tag: ""
    pullPolicy: IfNotPresent
  imagePullSecrets: []

broker:
  component: broker

  # Settings by Pulsar's names, as `vela broker --help` lists them in its own spelling, such as
  #   maxMessageSize: 10M
  #   brokerDeduplicationEnabled: true
  configData:
    # A new volume gets a key and a super user's token, and clients need a token. A volume that has served without
    # authentication does not start until you add authenticationEnabled: true, or false. With false, a new one is open too.
    authenticationBootstrap: true
    # IPv4 and IPv6, whichever the pod has.
    bindAddress: "::"

  # With storageUrl and metadataStoreUrl in configData, the brokers are a cluster and have no volume. This is
  # how many there are; 0: three in a cluster. Without those settings there is one.
  replicaCount: 0
  # true: no broker runs, as a cluster's restore requires.
  stopped: false

  # A Secret with tls.crt, tls.key and ca.crt. It opens the ports 6651 and 8443. The certificate is for SERVICE.NAMESPACE, and in
  # a cluster also for *.HEADLESS-SERVICE.NAMESPACE.svc.DOMAIN. Only a cluster and the ServiceMonitor need ca.crt.
  tlsSecret: ""

  # Only for a cluster. Secrets are given by their names.
  cluster:
    # Its keys become variables of the brokers, such as AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY, VELA_ETCD_USER and
    # VELA_ETCD_PASSWORD.
    credentialsSecret: ""
    # Used if broker.serviceAccountName is empty.
    serviceAccountName: ""
    # For clients outside Kubernetes. Each broker gets a Service of the type LoadBalancer with service.annotations, and
    # advertises POD.DOMAIN as the listener "external".
    externalDomain: ""
    # Has secret.key, from `vela tokens create-secret-key`. Clients then need a token, and admin is the super user.
    # Without it, configData must say whether authenticationEnabled is true or false.
    tokenKeySecret: ""
    # Has another secret.key whose tokens are accepted, while one key replaces another.
    tokenAlternateKeySecret: ""
    # Has password, that of configData.etcdUser. Unlike a variable, it can change while the brokers run.
    etcdPasswordSecret: ""
    # Has ca.crt, the authority of etcd's certificates.
    etcdAuthoritySecret: ""
    # Has tls.crt and tls.key, which the brokers show to etcd.
    etcdCertificateSecret: ""
    # Has pgpass, a password file for PostgreSQL with a line such as *:*:*:vela:PASSWORD. It can change while the brokers run.
    databasePasswordSecret: ""
    # Has the journalUrl of a PostgreSQL with its password, in the key journalUrlSecretKey. A broker reads it when it starts.
    journalUrlSecret: ""
    journalUrlSecretKey: uri
    # Has ca.crt, the authority of PostgreSQL's certificate. The certificate and its host name are then verified.
    journalAuthoritySecret: ""
    # How long a restarted broker must be ready before an upgrade stops the next one: longer than DNS keeps its old address.
    # Kubernetes before 1.34 ignores it, so there the first readiness probe waits as long.
    minReadySeconds: 40
    # Of the pods. Empty: each on a node of its own, if there are enough.
    affinity: {}

  # The disruption budget of a cluster.
  pdb:
    usePolicy: true
    maxUnavailable: 1

  # The Service also has brokerServicePortTls and webServicePortTls, if tlsSecret or configData sets them. With those,
  # a plain port can be off.
  ports:
    pulsar: 6650
    http: 8080

  # The broker runs one core for each CPU of its limit, and uses half of the memory limit for buffers. Without limits it
  # takes those of the node. 128Mi of memory are enough for a small one.
  resources:
    requests:
      cpu: 200m
      memory: 1Gi
    limits:
      cpu: 2
      memory: 1Gi

  volumes:
    # false: messages are lost with the pod, and readers that outlive it can ignore new messages.
    persistence: true
    data:
      name: data
      # 1Gi for each core that the broker has at its first start, and the messages.
      size: 20Gi
      # The cluster's default class if empty.
      storageClassName: ""

  # All of them ask /status.html, over HTTPS if ports.http is off. If HTTPS then requires a client certificate, they only
  # open a connection. Only liveness fails when storage does, and not for a damaged shard, which a restart does not repair.
  # In a cluster none checks the bucket or the metadata store, which all brokers share.
  probe:
    # Until it succeeds, the others wait: a start reads the log behind the newest checkpoint.
    startup:
      enabled: true
      initialDelaySeconds: 0
      periodSeconds: 2
      timeoutSeconds: 5
      failureThreshold: 300
    liveness:
      enabled: true
      initialDelaySeconds: 0
      periodSeconds: 10
      timeoutSeconds: 5
      failureThreshold: 10
    readiness:
      enabled: true
      initialDelaySeconds: 0
      periodSeconds: 5
      timeoutSeconds: 5
      failureThreshold: 2

  # Seconds that a stop may take. A broker of a cluster needs 30, to hand its shards over.
  gracePeriod: 60

  service:
    # ClusterIP, NodePort or LoadBalancer. Without TLS, tokens travel in the clear.
    type: ClusterIP
    # Who may reach the load balancers, also those of cluster.externalDomain. Empty: everyone.
    loadBalancerSourceRanges: []
    annotations: {}

  # Needs the Prometheus operator.
  serviceMonitor:
    enabled: false
    # For a Prometheus that selects monitors by label, such as release: prometheus.
    labels: {}
    # With app.kubernetes.io/component the job is called broker, as some of Pulsar's boards expect. Empty: as the Service.
    jobLabel: ""
    interval: 30s
    scrapeTimeout: 10s
    metricRelabelings: []
    # The operator's tlsConfig, used if ports.http is off. Empty: it follows from tlsSecret.
    tlsConfig: {}
    # A Secret with the key token, of a role that needs no permission. If the broker authenticates, a scrape without a token
    # gets only the broker's totals.
    tokenSecret: ""

  # The alerts, for this release alone. Needs serviceMonitor, whose series then get the label vela_release.
  prometheusRule:
    enabled: false
    # Beside those of serviceMonitor.
    labels: {}
    # Alerts to leave out, such as VelaJournalWithoutStandby.
    disabledAlerts: []

  # The board, as a ConfigMap for Grafana's sidecar. It shows all releases, so enable it in one.
  dashboard:
    enabled: false
    # Empty: grafana_dashboard: "1".
    labels: {}

  # Fills the new volume of a single broker from the backup at configData.storageUrl. Turn it off once the broker runs.
  restore:
    enabled: false
    # Further flags of `vela restore`.
    extraArgs: []

  # Of the pod. RuntimeDefault forbids io_uring on most clusters: the broker then takes more CPU. docs/installing.md says
  # how to allow it.
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    fsGroup: 10001
    fsGroupChangePolicy: OnRootMismatch
    seccompProfile:
      type: RuntimeDefault

  # For a cloud that gives the bucket's credentials to a service account.
  serviceAccountName: ""
  # Such as azure.workload.identity/use: "true".
  podLabels: {}
  # They run before each start of a pod.
  initContainers: []
  annotations: {}
  nodeSelector: {}
  tolerations: []
  extraEnvs: []
  extraVolumes: []
  extraVolumeMounts: []
  extraContainers: []
  priorityClassName: ""
  # Of a cluster. One without a labelSelector gets that of the brokers. Empty: evenly over the zones, as far as they have room.
  topologySpreadConstraints: []
  # Any other field of the pod, such as dnsConfig, and of the broker's container, such as lifecycle. Each replaces the chart's
  # field of that name.
  podSpec: {}
  containerSpec: {}

# Only with components.functions.
functions:
  replicaCount: 1
  # A Secret with the key token: that of a super user. Without it, configData must say whether authenticationEnabled is true or false.
  tokenSecret: ""
  # A Secret with the brokers' secret.key, which verifies the tokens of callers. Empty: broker.cluster.tokenKeySecret.
  tokenKeySecret: ""
  # Settings of Pulsar's functions_worker.yml. Each replaces the chart's setting of that name.
  configData: {}
  # For the worker and all its functions. The heap gets half of the memory.
  resources:
    requests:
      cpu: 500m
      memory: 2Gi
    limits:
      memory: 2Gi
  securityContext:
    runAsNonRoot: true
    runAsUser: 10001
    runAsGroup: 10001
    seccompProfile:
      type: RuntimeDefault
  extraEnvs: []
  # Archives in /worker/connectors are built-in connectors.
  extraVolumes: []
  extraVolumeMounts: []
  # Any other field of the pod, such as nodeSelector.
  podSpec: {}
