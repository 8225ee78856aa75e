//! Configuration of one member. [`Config`] has one field and one default for every etcd flag.
//! Nothing here logs: messages for the log are returned as [`Notice`]s.
//!
//! Each module uses only those above it in this list:
//!
//! - `version`: the versions of etcd and of Kelson that this binary reports.
//! - `invalid`: the error for a value that cannot be used.
//! - `nearest`: suggests the closest known name for a misspelled name.
//! - `encoding`: turns the bytes of a file into text.
//! - `default_host`: the address of this machine that etcd would advertise.
//! - `groups`: the cgroup limits of a process.
//! - `memory`: the memory budget of a member, and the share for its keys.
//! - `url`: listen and advertise URLs.
//! - `value`: reads and shows the values of flags, as Go does.
//! - `size`: sizes with units.
//! - `interval`: intervals and cron lines.
//! - `gates`: feature gates.
//! - `cipher_suites`: the cipher suites by their names in Go.
//! - `yaml`: YAML 1.1.
//! - `limits`: the limits of requests.
//! - `config`: all settings and their defaults.
//! - `flags`: the table of flags.
//! - `settings`: sets one value by its name.
//! - `derive`: converts settings for the other crates.
//! - `check`: validates the settings before a data file or socket is touched.
//! - `file`: reads `--config-file`.
//! - `source`: reads the command line and the environment.
//! - `member_file`: reads the settings of a member for a command, from the file that starts the
//!   member.

mod check;
pub mod cipher_suites;
mod config;
mod default_host;
mod derive;
mod encoding;
mod file;
mod flags;
mod gates;
pub mod groups;
mod interval;
mod invalid;
pub mod limits;
mod member_file;
pub mod memory;
mod nearest;
mod settings;
mod size;
mod source;
mod url;
mod value;
pub mod version;
mod yaml;

pub use config::{Config, TlsSettings};
pub use derive::parse_members;
pub use flags::{Effect, FLAGS, Flag, OLD_NAMES, OldName, help_text};
pub use gates::FeatureGates;
pub use interval::Interval;
pub use invalid::InvalidValue;
pub use member_file::MemberFile;
pub use settings::{ConfigError, Notice};
pub use size::ByteSize;
pub use source::{Invocation, LoadedConfig, load, usage_hint};
pub use url::{Scheme, Url};
pub use value::{FlagValue, ValueKind, parse_duration, parse_long_duration, show_duration};
