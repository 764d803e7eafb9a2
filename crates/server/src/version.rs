//! Version information.

/// Compatible etcd version, as reported by Status, /version and `--version`: only digits and dots, since clients parse
/// it to enable features.
pub(crate) const ETCD_VERSION: &str = "3.7.5";

/// Version of the cluster: [`ETCD_VERSION`] without its last number.
pub(crate) const CLUSTER_VERSION: &str = "3.7";

/// Version of the storage, as reported by Status. As in etcd, it has three numbers.
pub(crate) const STORAGE_VERSION: &str = "3.7.0";

/// Version of Stentor.
pub(crate) const STENTOR_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Commit of the source code, if the build sets the variable `STENTOR_GIT_SHA`. The build doesn't determine it by
/// itself, so that the same source code results in the same binary.
const GIT_SHA: Option<&str> = option_env!("STENTOR_GIT_SHA");

/// Returns the output of `--version`.
pub(crate) fn text() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nStentor Version: {STENTOR_VERSION}\nGit SHA: {}\nOS/Arch: {}/{}\n",
        GIT_SHA.unwrap_or("unknown"),
        std::env::consts::OS,
        std::env::consts::ARCH,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_parses_as_clients_do() {
        let numbers: Vec<u32> = ETCD_VERSION
            .split('.')
            .map(|part| part.parse().unwrap())
            .collect();
        assert_eq!(numbers.len(), 3);
        assert!(numbers >= vec![3, 6, 0]);
        assert!(ETCD_VERSION.starts_with(&format!("{CLUSTER_VERSION}.")));
        assert_eq!(STORAGE_VERSION, format!("{CLUSTER_VERSION}.0"));
        assert!(text().starts_with("etcd Version: 3.7."));
    }
}
