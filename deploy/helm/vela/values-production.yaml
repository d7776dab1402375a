# Three brokers on a bucket, etcd and PostgreSQL, with TLS, tokens, alerts and the board. docs/production.md is its guide.
# Change the lines that are marked "yours". values.yaml explains each value.
images:
  broker:
    repository: registry.example/vela    # yours
    tag: TAG    # yours

broker:
  replicaCount: 3
  configData:
    storageUrl: s3://my-bucket/prod    # yours
    metadataStoreUrl: etcd:https://etcd-1.example:2379,https://etcd-2.example:2379,https://etcd-3.example:2379    # yours

  tlsSecret: vela-tls
  ports: {pulsar: "off", http: "off"}
  cluster:
    tokenKeySecret: vela-token-key
    credentialsSecret: vela-credentials
    # Named, so that no pod starts without the database's URL.
    journalUrlSecret: vela-credentials
    journalUrlSecretKey: VELA_JOURNAL_URL
    journalAuthoritySecret: vela-tls
    etcdAuthoritySecret: vela-tls
    etcdCertificateSecret: vela-tls

  # The whole limit is requested: a broker that a busy node starves of CPU loses its lease.
  resources:
    requests: {cpu: 2, memory: 4Gi}
    limits: {cpu: 2, memory: 4Gi}

  serviceMonitor:
    enabled: true
    labels: {release: prometheus}    # yours: what your Prometheus selects monitors and rules by
  prometheusRule: {enabled: true}
  dashboard: {enabled: true}
