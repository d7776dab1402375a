# Three brokers on a bucket and PostgreSQL, with TLS, tokens, alerts and the board. docs/production.md is its guide.
# Change the lines that are marked "yours". values.yaml explains each value.
images:
  broker:
    repository: registry.example/vela    # yours
    tag: TAG    # yours

broker:
  replicaCount: 3
  configData:
    storageUrl: s3://my-bucket/prod    # yours
    metadataStoreUrl: postgres://vela@db.example/vela    # yours
    # Without a synchronous standby, publishes wait for the bucket. If a managed service replicates the storage instead, add
    # journalDatabaseStorageReplicated: true

  tlsSecret: vela-tls
  ports: {pulsar: "off", http: "off"}
  cluster:
    tokenKeySecret: vela-token-key
    credentialsSecret: vela-credentials
    databasePasswordSecret: vela-credentials
    journalAuthoritySecret: vela-tls

  # The whole limit is requested: a broker that a busy node starves of CPU loses its lease.
  resources:
    requests: {cpu: 2, memory: 4Gi}
    limits: {cpu: 2, memory: 4Gi}

  serviceMonitor:
    enabled: true
    tokenSecret: vela-token-key
    labels: {release: prometheus}    # yours: what your Prometheus selects monitors and rules by
  prometheusRule: {enabled: true}
  dashboard: {enabled: true}
