//! The parameters of a run, as all commands take them.

use std::collections::BTreeSet;
use std::path::PathBuf;

use kelson_image::Kind;

use crate::cluster::{Setup, Target};
use crate::feature::{Feature, built};

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Name of the command; part of the run directory's name.
    pub(crate) name: String,
    pub(crate) target: Target,
    pub(crate) bin: PathBuf,
    /// Number of members at the start.
    pub(crate) members: usize,
    /// How many of them run etcd beside Kelson, and with which binary.
    pub(crate) etcd_members: usize,
    pub(crate) etcd_bin: PathBuf,
    /// Number of slots in the network for members that join later.
    pub(crate) spare: usize,
    /// Additional flags for the members.
    pub(crate) extra: Vec<String>,
    pub(crate) seed: u64,
    pub(crate) store: PathBuf,
    /// Keep the data directories even if the run finds no violation.
    pub(crate) keep: bool,
    /// Send linearizable reads as serializable ones, to prove that the checks find stale answers.
    pub(crate) local_reads: bool,
    /// The run directory, if it is not named after the command and the seed.
    pub(crate) into: Option<PathBuf>,
    /// File system for each member's own disk image; none for data in the run directory.
    pub(crate) disk: Option<Kind>,
    /// The fault library to preload into members.
    pub(crate) shim: Option<PathBuf>,
    /// Use the loopback device instead of network namespaces.
    pub(crate) rootless: bool,
    /// Clients and members use TLS.
    pub(crate) tls: bool,
    /// Values carry ballast.
    pub(crate) real_sizes: bool,
    /// `kelson doctor` is asked about each fault.
    pub(crate) doctor: bool,
    /// Only `jepsen run` has any.
    pub(crate) features: BTreeSet<Feature>,
    /// The earlier version of [`Feature::Upgrade`].
    pub(crate) old_bin: PathBuf,
    /// Variables for the members that run Kelson. `{member}` in a value stands for a member's folder.
    pub(crate) environment: Vec<(&'static str, String)>,
}

impl Plan {
    pub(crate) fn has(&self, feature: Feature) -> bool {
        self.features.contains(&feature)
    }

    /// The run directory.
    pub(crate) fn dir(&self) -> PathBuf {
        let named = format!("{}-{}-{}", self.name, self.target.name(), self.seed);
        self.into.clone().unwrap_or_else(|| self.store.join(named))
    }

    /// How its members start.
    pub(crate) fn setup(&self) -> Setup {
        Setup {
            target: self.target,
            bin: self.bin.clone(),
            etcd_bin: self.etcd_bin.clone(),
            old_bin: self.old_bin.clone(),
            environment: self.environment.clone(),
            extra: self.extra.clone(),
            dir: self.dir(),
            disk: self.disk,
            // A member wants 256 MiB free and keeps up to four log segments of 64 MiB. The image is sparse.
            disk_mib: if self.filler_mib() > 0 { 4096 } else { 1024 },
            shim: self.shim.clone(),
        }
    }

    /// How much data lies beside the keys of the workload. Unit: MiB.
    pub(crate) fn filler_mib(&self) -> u64 {
        match self.has(Feature::Memory) {
            true => MEMORY_LIMIT_MIB + 32,
            false if self.has(Feature::Quota) || self.has(Feature::Readers) => 16,
            false => 0,
        }
    }
}

/// The limit of [`Feature::Memory`].
pub(crate) const MEMORY_LIMIT_MIB: u64 = 256;

/// The options that all commands share.
#[derive(clap::Args, Debug)]
#[command(next_help_heading = "Options of each run")]
pub(crate) struct PlanArgs {
    #[arg(long, value_enum, default_value = "kelson")]
    target: Target,
    /// The binary of the target
    #[arg(long, value_name = "PATH")]
    bin: Option<PathBuf>,
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u8).range(1..=7))]
    members: u8,
    /// So many members run etcd beside Kelson
    #[arg(long, default_value_t = 0)]
    etcd_members: u8,
    #[arg(long, value_name = "PATH")]
    etcd_bin: Option<PathBuf>,
    /// The last release, for the command and the feature `upgrade`
    #[arg(long, value_name = "PATH", default_value_os_t = built("old/eede7c41/target/debug/kelson"))]
    old_bin: PathBuf,
    /// Without it, the time
    #[arg(long)]
    seed: Option<u64>,
    /// Where the run gets its directory
    #[arg(long, value_name = "DIR", default_value_os_t = std::env::temp_dir().join("kelson-jepsen"))]
    store: PathBuf,
    /// The directory of the run itself
    #[arg(long, value_name = "DIR")]
    into: Option<PathBuf>,
    /// A flag for the members; may be repeated
    #[arg(long, value_name = "--NAME=VALUE", allow_hyphen_values = true)]
    flag: Vec<String>,
    /// Keep the data of the members also without a violation
    #[arg(long)]
    keep_data: bool,
    /// Clients and members use TLS, with certificates that the run makes
    #[arg(long)]
    tls: bool,
    /// Most values get 0.9 or 7 kB longer, and a few 128 KiB
    #[arg(long)]
    real_sizes: bool,
    /// Send linearizable reads as serializable ones, which the run must report
    #[arg(long)]
    sabotage_local_reads: bool,
}

impl PlanArgs {
    /// The plan of a run with this name.
    pub(crate) fn plan(self, name: &str) -> Result<Plan, String> {
        let Self { target, members, etcd_members, .. } = self;
        if etcd_members >= members || (etcd_members > 0 && target == Target::Etcd) {
            return Err(
                "--etcd-members needs the target kelson, and leaves one member to it".into()
            );
        }
        let time = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        Ok(Plan {
            name: name.to_owned(),
            target,
            bin: self.bin.unwrap_or_else(|| target.default_bin()),
            members: members.into(),
            etcd_members: etcd_members.into(),
            etcd_bin: self.etcd_bin.unwrap_or_else(|| Target::Etcd.default_bin()),
            spare: 0,
            extra: self.flag,
            seed: self.seed.unwrap_or(time.map_or(1, |since| since.as_millis() as u64)),
            store: self.store,
            keep: self.keep_data,
            local_reads: self.sabotage_local_reads,
            into: self.into,
            disk: None,
            shim: None,
            rootless: false,
            doctor: false,
            features: BTreeSet::new(),
            old_bin: self.old_bin,
            environment: Vec::new(),
            tls: self.tls,
            real_sizes: self.real_sizes,
        })
    }
}

/// Reads options that do not come from this process's command line.
#[cfg(test)]
pub(crate) fn parse<A: clap::Args>(words: &[impl AsRef<str>]) -> Result<A, String> {
    let command = A::augment_args(clap::Command::new("jepsen").no_binary_name(true));
    let found = command.try_get_matches_from(words.iter().map(AsRef::as_ref));
    found.and_then(|found| A::from_arg_matches(&found)).map_err(|error| error.to_string())
}
