//! Settings of package management and of the external functions worker.

macro_rules! functions { ($($before:tt)*) => { settings! { $($before)*
    /// URL of a functions worker, such as http://worker:6750. Admin calls for functions, sources
    /// and sinks are forwarded to the worker.
    function_worker_web_service_url: Option<String> = None,
    "functionWorkerWebServiceURL";

    /// Enable the package management API, where a functions worker stores the code of functions and
    /// connectors.
    enable_packages_management: bool = true,
    "enablePackagesManagement";

    /// Maximum size of a package's file.
    packages_max_size_mb: u64 = 1024,
    "packagesMaxSizeMB" in 1..=1048576 as "MiB", dynamic;

    /// Maximum total size of one tenant's packages. Each version counts as at least 1 MiB.
    packages_quota_per_tenant_mb: u64 = 10_240,
    "packagesQuotaPerTenantMB" in 0..=1073741824 as "MiB", dynamic;
}}}
