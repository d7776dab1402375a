package vela.functions;

import java.util.Map;
import java.util.Set;
import org.apache.pulsar.broker.ServiceConfiguration;
import org.apache.pulsar.broker.authentication.AuthenticationService;
import org.apache.pulsar.broker.authorization.AuthorizationService;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.common.configuration.PulsarConfigurationLoader;
import org.apache.pulsar.common.policies.data.InactiveTopicDeleteMode;
import org.apache.pulsar.common.policies.data.InactiveTopicPolicies;
import org.apache.pulsar.common.policies.data.RetentionPolicies;
import org.apache.pulsar.functions.worker.ErrorNotifier;
import org.apache.pulsar.functions.worker.PulsarWorkerService;
import org.apache.pulsar.functions.worker.WorkerConfig;
import org.slf4j.Logger;
import org.slf4j.LoggerFactory;

/** Pulsar's worker without ZooKeeper and BookKeeper. The setting functionsWorkerServiceNarPackage loads it. */
public final class VelaWorkerService extends PulsarWorkerService {
    private static final Logger LOG = LoggerFactory.getLogger(VelaWorkerService.class);

    private Map<String, String> brokerSettings;

    @Override
    public void initAsStandalone(WorkerConfig config) throws Exception {
        if (!config.isFunctionsWorkerEnablePackageManagement()) {
            throw new IllegalArgumentException("Vela keeps code in packages: set functionsWorkerEnablePackageManagement to true");
        }
        try (PulsarAdmin admin = getClientCreator().newPulsarAdmin(config.getPulsarWebServiceUrl(), config)) {
            brokerSettings = awaitBroker(admin, config);
            requireLikeBroker("authenticationEnabled", config.isAuthenticationEnabled());
            requireLikeBroker("authorizationEnabled", config.isAuthorizationEnabled());
            config.setPulsarFunctionsCluster(brokerSettings.get("clusterName"));
            prepareNamespace(admin, config);
        }
        if (!config.isAuthenticationEnabled()) {
            LOG.warn("Authentication is off: whoever reaches port {} can run code on this machine", config.getWorkerPort());
        }
        // Without the address of a log, the worker opens no ZooKeeper.
        init(config, null, true);
    }

    @Override
    public void start(AuthenticationService authentication, AuthorizationService authorization, ErrorNotifier errors) throws Exception {
        WorkerConfig config = getWorkerConfig();
        if (config.isAuthorizationEnabled()) {
            ServiceConfiguration settings = PulsarConfigurationLoader.convertFrom(config);
            settings.setClusterName(config.getPulsarFunctionsCluster());
            settings.setAuthorizationAllowWildcardsMatching(isOnInBroker("authorizationAllowWildcardsMatching"));
            authorization = new AuthorizationService(settings, BrokerResources.of(this::getBrokerAdmin));
        }
        super.start(authentication, authorization, errors);
    }

    @Override
    public PulsarAdmin getBrokerAdmin() {
        PulsarAdmin admin = super.getBrokerAdmin();
        return admin == null ? null : ReplacingUploads.around(admin, this::isDeployed);
    }

    private boolean isDeployed(String packageName) {
        return getFunctionMetaDataManager().getAllFunctionMetaData().stream()
                .anyMatch(it -> it.hasPackageLocation() && packageName.equals(it.getPackageLocation().getPackagePath()));
    }

    private boolean isOnInBroker(String setting) {
        return Boolean.parseBoolean(brokerSettings.get(setting));
    }

    /** The broker passes on the calls of any role, and functions get the worker's credentials. */
    private void requireLikeBroker(String setting, boolean isOn) {
        if (isOnInBroker(setting) && !isOn) {
            throw new IllegalArgumentException(setting + " is true in the broker, so it must be true in the worker");
        }
    }

    private static Map<String, String> awaitBroker(PulsarAdmin admin, WorkerConfig config) throws Exception {
        for (int retries = config.getInitialBrokerReconnectMaxRetries(); ; retries--) {
            try {
                return admin.brokers().getRuntimeConfigurations();
            } catch (PulsarAdminException.NotAuthorizedException refusal) {
                throw new IllegalArgumentException(
                        "The worker must log in as a super user: set authenticationEnabled and brokerClientAuthenticationParameters", refusal);
            } catch (PulsarAdminException error) {
                if (retries <= 0) {
                    throw error;
                }
                LOG.warn("Waiting for the broker at {}: {}", config.getPulsarWebServiceUrl(), error.getMessage());
                Thread.sleep(1000);
            }
        }
    }

    /** The worker's topics are the only record of what is deployed, so they must outlast any absence of the workers. */
    private static void prepareNamespace(PulsarAdmin admin, WorkerConfig config) throws PulsarAdminException {
        String namespace = config.getPulsarFunctionsNamespace();
        try {
            admin.namespaces().createNamespace(namespace, Set.of(config.getPulsarFunctionsCluster()));
        } catch (PulsarAdminException.ConflictException exists) {
            LOG.debug("The namespace {} exists", namespace);
        }
        admin.namespaces().setRetention(namespace, new RetentionPolicies(-1, -1));
        admin.namespaces().setNamespaceMessageTTL(namespace, 0);
        admin.namespaces().setInactiveTopicPolicies(
                namespace, new InactiveTopicPolicies(InactiveTopicDeleteMode.delete_when_no_subscriptions, 0, false));
    }
}
