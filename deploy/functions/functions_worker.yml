# A functions worker for a Vela on this machine. The names are those of Pulsar's functions_worker.yml.
pulsarServiceUrl: pulsar://localhost:6650
pulsarWebServiceUrl: http://localhost:8080
# One attempt each second.
initialBrokerReconnectMaxRetries: 60
tlsEnableHostnameVerification: true

# Where other workers reach this one. It listens on all addresses, whatever this says. The id follows from both.
workerHostname: localhost
workerPort: 6750

# Code is kept in Vela's packages. The plug-in asks Vela for permissions, so this store stays empty.
functionsWorkerEnablePackageManagement: true
configurationMetadataStoreUrl: memory:unused

# Both must be on if they are on in Vela. The worker then needs brokerClientAuthenticationParameters with a super user's token,
# and Vela's tokenSecretKey or tokenPublicKey in `properties`.
authenticationEnabled: false
authorizationEnabled: false
authenticationProviders: [org.apache.pulsar.broker.authentication.AuthenticationProviderToken]
brokerClientAuthenticationPlugin: org.apache.pulsar.client.impl.auth.AuthenticationToken
superUserRoles: [admin]

# Functions run in the worker's JVM, with its credentials.
functionRuntimeFactoryClassName: org.apache.pulsar.functions.runtime.thread.ThreadRuntimeFactory
functionRuntimeFactoryConfigs:
  threadGroupName: functions
# Below the working directory. The first two may have archives that are built in.
connectorsDirectory: connectors
functionsDirectory: functions
downloadDirectory: download

# The topics in which the workers keep what is deployed, and where it runs.
pulsarFunctionsNamespace: public/functions
functionMetadataTopicName: metadata
functionAssignmentTopicName: assignments
clusterCoordinationTopicName: coordinate
useCompactedMetadataTopic: true
topicCompactionFrequencySec: 1800
assignmentWriteMaxRetries: 60

schedulerClassName: org.apache.pulsar.functions.worker.scheduler.RoundRobinScheduler
failureCheckFreqMs: 30000
# How long a worker may be away before others get its functions.
rescheduleTimeoutMs: 60000
instanceLivenessCheckFreqMs: 30000
