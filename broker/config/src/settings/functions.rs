//! Packages, and the functions worker that runs beside the broker.

macro_rules! functions { ($($before:tt)*) => { settings! { $($before)*
    /// URL of a functions worker, such as http://worker:6750. Admin calls for functions, sources and sinks are passed to it.
    function_worker_web_service_url: Option<String> = None,
    "functionWorkerWebServiceURL";

    /// Serve the admin API of packages, in which a functions worker keeps the code of functions and connectors.
    enable_packages_management: bool = true,
    "enablePackagesManagement";

    /// Largest file of a package.
    packages_max_size_mb: u64 = 1024,
    "packagesMaxSizeMB" in 1..=1048576 as "MiB", dynamic;

    /// Size of all packages of one tenant. Each version counts as at least 1 MiB.
    packages_quota_per_tenant_mb: u64 = 10_240,
    "packagesQuotaPerTenantMB" in 0..=1073741824 as "MiB", dynamic;
}}}
