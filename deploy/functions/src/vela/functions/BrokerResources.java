package vela.functions;

import java.util.Optional;
import java.util.concurrent.CompletableFuture;
import java.util.function.Supplier;
import org.apache.pulsar.broker.resources.NamespaceResources;
import org.apache.pulsar.broker.resources.PulsarResources;
import org.apache.pulsar.broker.resources.TenantResources;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.common.naming.NamespaceName;
import org.apache.pulsar.common.policies.data.Policies;
import org.apache.pulsar.common.policies.data.TenantInfo;
import org.apache.pulsar.common.util.FutureUtil;
import org.apache.pulsar.metadata.api.MetadataStore;
import org.apache.pulsar.metadata.api.MetadataStoreConfig;
import org.apache.pulsar.metadata.api.MetadataStoreException;
import org.apache.pulsar.metadata.api.MetadataStoreFactory;

/**
 * Tenants and permissions for Pulsar's authorization, from the broker's admin API. Nothing is cached: a revocation holds at once, and a
 * check fails while the broker does not answer.
 */
final class BrokerResources extends PulsarResources {
    private final TenantResources tenants;
    private final NamespaceResources namespaces;

    static BrokerResources of(Supplier<PulsarAdmin> admin) throws MetadataStoreException {
        return new BrokerResources(admin, MetadataStoreFactory.create("memory:local", MetadataStoreConfig.builder().build()));
    }

    private BrokerResources(Supplier<PulsarAdmin> admin, MetadataStore empty) {
        super(null, empty);
        tenants = new TenantResources(empty, DEFAULT_OPERATION_TIMEOUT_SEC) {
            @Override
            public CompletableFuture<Optional<TenantInfo>> getTenantAsync(String tenant) {
                return ifFound(admin.get().tenants().getTenantInfoAsync(tenant));
            }
        };
        namespaces = new NamespaceResources(empty, DEFAULT_OPERATION_TIMEOUT_SEC) {
            @Override
            public CompletableFuture<Optional<Policies>> getPoliciesAsync(NamespaceName namespace) {
                return ifFound(admin.get().namespaces().getPoliciesAsync(namespace.toString()));
            }
        };
    }

    @Override
    public TenantResources getTenantResources() {
        return tenants;
    }

    @Override
    public NamespaceResources getNamespaceResources() {
        return namespaces;
    }

    private static <T> CompletableFuture<Optional<T>> ifFound(CompletableFuture<T> answer) {
        return answer.thenApply(Optional::of).exceptionallyCompose(error ->
                FutureUtil.unwrapCompletionException(error) instanceof PulsarAdminException.NotFoundException
                        ? CompletableFuture.completedFuture(Optional.empty())
                        : CompletableFuture.failedFuture(error));
    }
}
