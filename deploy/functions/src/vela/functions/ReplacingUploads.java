package vela.functions;

import java.lang.reflect.InvocationHandler;
import java.lang.reflect.InvocationTargetException;
import java.lang.reflect.Proxy;
import java.util.Map;
import java.util.function.Predicate;
import org.apache.pulsar.client.admin.Packages;
import org.apache.pulsar.client.admin.PulsarAdmin;
import org.apache.pulsar.client.admin.PulsarAdminException;
import org.apache.pulsar.packages.management.core.common.PackageMetadata;

/**
 * The worker numbers a function's packages from 0 and deletes none, so it could not create a function again that it has deleted. With
 * this its upload replaces a version that a worker has uploaded and nothing uses.
 */
final class ReplacingUploads {
    private static final Map<String, String> MARK = Map.of("uploadedBy", "functions-worker");

    static PulsarAdmin around(PulsarAdmin admin, Predicate<String> isDeployed) {
        Packages packages = override(Packages.class, admin.packages(), "upload", (proxy, method, arguments) -> {
            upload(admin.packages(), (PackageMetadata) arguments[0], (String) arguments[1], (String) arguments[2], isDeployed);
            return null;
        });
        return override(PulsarAdmin.class, admin, "packages", (proxy, method, arguments) -> packages);
    }

    private static void upload(Packages packages, PackageMetadata metadata, String name, String file, Predicate<String> isDeployed)
            throws PulsarAdminException {
        metadata.setProperties(MARK);
        try {
            packages.upload(metadata, name, file);
        } catch (PulsarAdminException error) {
            if (error.getStatusCode() != 409 || !MARK.equals(packages.getMetadata(name).getProperties()) || isDeployed.test(name)) {
                throw error;
            }
            packages.delete(name);
            packages.upload(metadata, name, file);
        }
    }

    /** An object like `target`, with another method of this name. */
    private static <T> T override(Class<T> type, T target, String name, InvocationHandler handler) {
        return type.cast(Proxy.newProxyInstance(type.getClassLoader(), new Class<?>[] {type}, (proxy, method, arguments) -> {
            try {
                return method.getName().equals(name) ? handler.invoke(proxy, method, arguments) : method.invoke(target, arguments);
            } catch (InvocationTargetException thrown) {
                throw thrown.getCause();
            }
        }));
    }
}
