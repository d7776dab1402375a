apiVersion: v2
name: vela
description: A message broker that speaks the Apache Pulsar binary protocol
type: application
version: 0.4.0
appVersion: "0.4.0"
kubeVersion: ">=1.25.0-0"
