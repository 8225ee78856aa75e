//! The versions that this binary reports: in the Status RPC, in `/version`, with `--version` and in
//! the metrics. Clients choose features by the etcd version, so the reported etcd version is that
//! of the implemented protocol. Kelson's own version is only displayed.

/// The etcd version whose behavior this server offers. kube-apiserver (>= 3.5.13) and kubeadm use
/// it to decide which calls they may make, so it must match the features of this server.
pub const ETCD_VERSION: &str = "3.7.5";

/// Cluster version of [`ETCD_VERSION`]: the same major and minor number, with patch 0.
pub const ETCD_CLUSTER_VERSION: &str = "3.7.0";

/// Version of Kelson itself.
pub const KELSON_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The text of `--version`: the four lines of etcd, which scripts parse, then Kelson's own version.
/// The binary passes the commit in, so that a new commit does not recompile this crate.
#[must_use]
pub fn version_text(commit: Option<&str>) -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\nGit SHA: {}\nGo Version: {}\nGo OS/Arch: {}/{}\n\
         Kelson Version: {KELSON_VERSION}\n",
        commit.unwrap_or("not recorded"),
        "none (Rust)",
        std::env::consts::OS,
        go_architecture(),
    )
}

/// The processor architecture as Go names it, because scripts compare it with `GOARCH`.
fn go_architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn version_text_has_the_four_lines_scripts_cut_up() {
        let text = version_text(None);
        let lines: Vec<&str> = text.lines().collect();
        assert_eq!(lines[0], format!("etcd Version: {ETCD_VERSION}"));
        assert!(lines[1].starts_with("Git SHA: "));
        assert!(lines[2].starts_with("Go Version: "));
        assert!(lines[3].starts_with("Go OS/Arch: "));
        assert_eq!(lines.len(), 5);
    }

    #[test]
    fn cluster_version_is_the_minor_of_the_reported_version() {
        let minor = ETCD_VERSION.rsplit_once('.').expect("three parts").0;
        assert_eq!(ETCD_CLUSTER_VERSION, format!("{minor}.0"));
    }
}
