//! The parameters of a run, as all commands take them.

use std::path::PathBuf;

use kelson_image::Kind;

use crate::args::Args;
use crate::cluster::Target;

/// The parameters of a run.
#[derive(Clone, Debug)]
pub(crate) struct Plan {
    /// Name of the command; part of the run directory's name.
    pub(crate) name: String,
    pub(crate) target: Target,
    pub(crate) bin: PathBuf,
    /// Number of members at the start.
    pub(crate) members: usize,
    /// How many of them run etcd beside Kelson, and with which program.
    pub(crate) etcd_members: usize,
    pub(crate) etcd_bin: PathBuf,
    /// Number of places in the network for members that join later.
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
}

impl Plan {
    /// Parses the options that all commands share.
    pub(crate) fn from_args(name: &str, args: &mut Args) -> Result<Self, String> {
        let target = match args.text("target", "kelson")?.as_str() {
            "kelson" => Target::Kelson,
            "etcd" => Target::Etcd,
            other => return Err(format!("--target is kelson or etcd, not {other:?}")),
        };
        let default = target.default_bin().display().to_string();
        let members = args.number("members", 3)? as usize;
        if !(1..=7).contains(&members) {
            return Err("--members is 1 to 7".into());
        }
        let etcd_members = args.number("etcd-members", 0)? as usize;
        if etcd_members >= members || (etcd_members > 0 && target == Target::Etcd) {
            return Err(
                "--etcd-members needs the target kelson, and leaves one member to it".into()
            );
        }
        let etcd_bin = args.text("etcd-bin", &Target::Etcd.default_bin().display().to_string())?;
        let time = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
        let time = time.map_or(1, |since| since.as_millis() as u64);
        let store = std::env::temp_dir().join("kelson-jepsen").display().to_string();
        let into = args.text("into", "")?;
        Ok(Self {
            name: name.to_owned(),
            target,
            bin: PathBuf::from(args.text("bin", &default)?),
            members,
            etcd_members,
            etcd_bin: PathBuf::from(etcd_bin),
            spare: 0,
            extra: args.many("flag"),
            seed: args.number("seed", time)?,
            store: PathBuf::from(args.text("store", &store)?),
            keep: args.switch("keep-data"),
            local_reads: args.switch("sabotage-local-reads"),
            into: (!into.is_empty()).then(|| PathBuf::from(into)),
            disk: None,
            shim: None,
            rootless: false,
            tls: args.switch("tls"),
        })
    }
}
