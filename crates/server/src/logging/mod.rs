//! Writes log lines in etcd's format, because log collectors parse them: one JSON object per line
//! with level, time, caller, message and fields, or tab-separated text with `--log-format=console`.
//! Lines go to standard error, standard output or files.

mod rotation;
mod writer;

use std::borrow::Cow;
use std::collections::VecDeque;
use std::fmt;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use kelson_config::Config;
use kelson_report::text::escape_as_json;
use kelson_report::text::timestamp;
use kelson_storage::with_real_paths;
use parking_lot::Mutex;
use serde_json::{Map, Value};
use tracing::field::{Field, Visit};
use tracing::{Event, Level, Metadata, Subscriber};
use tracing_subscriber::filter::{LevelFilter, Targets, filter_fn};
use tracing_subscriber::layer::{Context, Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use rotation::{RotatingFile, Rules, append_to};
use writer::LineWriter;

/// Libraries that log too much. Only warnings and errors are kept, also at the level `debug`.
const QUIET_TARGETS: [&str; 9] =
    ["openraft", "h2", "hyper", "hyper_util", "rustls", "tonic", "tower", "reqwest", "tungstenite"];

/// Targets of which only errors are kept. These parts of openraft warn about every unanswered
/// heartbeat and vote request, whereas the connection to that member logs the failure once. The
/// only warning of the storage engine sled is that it cannot run the program `sync`, which is
/// intended (see `main`). A failed lookup of the resolver hickory is returned to its caller.
const SILENT_TARGETS: [&str; 6] = [
    "sled",
    "hickory",
    "openraft::core::heartbeat",
    "openraft::core::raft_core",
    "openraft::replication",
    "openraft::engine::handler::replication_handler",
];

/// Targets that are not logged at all. openraft reports calls and entries that arrive during its
/// shutdown, and membership changes that it refuses; both are returned to the caller. If openraft
/// stops by itself, the code that then ends the process logs it.
const MUTE_TARGETS: [&str; 3] =
    ["openraft::core::sm", "openraft::raft", "openraft::storage::callback"];

/// Target of the error that ends the process. Its lines have the level `fatal`, as in etcd.
pub const FATAL: &str = "fatal";

/// The most recent log lines, which `kelson diagnose` collects. The constants below limit the
/// number of lines and the characters per line.
static RECENT: Mutex<VecDeque<String>> = Mutex::new(VecDeque::new());
const RECENT_LINES: usize = 1000;
const RECENT_LINE_MAX: usize = 2000;

/// The last lines of the log.
pub(crate) fn recent() -> String {
    RECENT.lock().iter().rev().flat_map(|line| [line.trim_end(), "\n"]).collect()
}

fn remember(line: &str) {
    let mut recent = RECENT.lock();
    recent.push_front(line.chars().take(RECENT_LINE_MAX).collect());
    recent.truncate(RECENT_LINES);
}

/// Where log lines are written.
enum LogOutput {
    Stderr,
    Stdout,
    File(File),
    Rotating(RotatingFile),
}

/// Starts logging for the process.
///
/// # Errors
/// A log file cannot be opened.
pub fn start(config: &Config) -> io::Result<()> {
    let rules = config.enable_log_rotation.then(|| Rules::parse(&config.log_rotation_config_json));
    let usable = rules.as_ref().and_then(|rules| rules.as_ref().ok().copied());
    let outputs: Vec<_> =
        config.log_outputs.iter().map(|name| open(name, usable)).collect::<io::Result<_>>()?;
    let rotates = outputs.iter().any(|output| matches!(output, LogOutput::Rotating(_)));
    let layer = ZapLayer::new(outputs, config.log_format == "json")?;
    install(layer, &config.log_level);
    // Unlike etcd, a member starts although its log cannot be rotated.
    match rules {
        Some(Err(error)) => {
            tracing::warn!(%error, "the log is not rotated: correct --log-rotation-config-json")
        }
        Some(_) if !rotates => {
            tracing::warn!(
                "the log is not rotated: --log-outputs must name a file that is not a link"
            )
        }
        Some(Ok(rules)) if rules.localtime => {
            tracing::warn!(
                "localtime is accepted without effect: rotated log files are named in UTC"
            )
        }
        _ => {}
    }
    Ok(())
}

/// Starts logging with the defaults, for messages before the settings are known.
pub fn start_default() {
    match ZapLayer::new(vec![LogOutput::Stderr], true) {
        Ok(layer) => install(layer, "info"),
        Err(error) => eprintln!("cannot start the thread of the log: {error}"),
    }
}

fn install(layer: ZapLayer, level: &str) {
    let level = match level {
        "debug" => LevelFilter::DEBUG,
        "info" => LevelFilter::INFO,
        "warn" => LevelFilter::WARN,
        _ => LevelFilter::ERROR,
    };
    let quiet = QUIET_TARGETS.map(|target| (target, level.min(LevelFilter::WARN)));
    let silent = SILENT_TARGETS.map(|target| (target, level.min(LevelFilter::ERROR)));
    let mute = MUTE_TARGETS.map(|target| (target, LevelFilter::OFF));
    let filter = Targets::new()
        // The debug lines of libraries would bury Kelson's own.
        .with_default(level.min(LevelFilter::INFO))
        .with_target("kelson", level)
        .with_targets(quiet)
        .with_targets(silent)
        .with_targets(mute);
    let is_event = filter_fn(|line| {
        line.target().starts_with("kelson") && line.fields().field("event").is_some()
    });
    let events = EventLayer.with_filter(is_event.with_max_level_hint(LevelFilter::INFO));
    // A second call, as in tests that share a process, keeps the first logger.
    let _already_set =
        tracing_subscriber::registry().with(layer.with_filter(filter)).with(events).try_init();
}

/// Passes the log lines that are events to the event log, at any `--log-level`.
struct EventLayer;

impl<S: Subscriber> Layer<S> for EventLayer {
    fn on_event(&self, line: &Event<'_>, _context: Context<'_, S>) {
        let mut fields = EventFields::default();
        line.record(&mut fields);
        crate::events::record(&fields.others, *line.metadata().level() <= Level::WARN);
    }
}

/// Opens a log output. For `systemd/journal` it is standard error, which systemd forwards to the
/// journal.
fn open(name: &str, rotation: Option<Rules>) -> io::Result<LogOutput> {
    Ok(match name {
        "stderr" | "default" | "systemd/journal" => LogOutput::Stderr,
        "stdout" => LogOutput::Stdout,
        path => {
            let path = path.strip_prefix("file://").unwrap_or(path);
            let named = |error: io::Error| io::Error::new(error.kind(), format!("{path}: {error}"));
            // A symbolic link such as /dev/stdout must not be rotated.
            let may_move = fs::symlink_metadata(path).ok().is_none_or(|found| found.is_file());
            match rotation.filter(|_| may_move) {
                Some(rules) => {
                    LogOutput::Rotating(RotatingFile::open(Path::new(path), rules).map_err(named)?)
                }
                None => LogOutput::File(append_to(Path::new(path), 0o666).map_err(named)?),
            }
        }
    })
}

/// Formats each event and writes it to every output in one call.
struct ZapLayer {
    writer: Arc<LineWriter>,
    is_json: bool,
}

impl<S: Subscriber> Layer<S> for ZapLayer {
    fn on_event(&self, event: &Event<'_>, _context: Context<'_, S>) {
        let mut fields = EventFields::default();
        event.record(&mut fields);
        let time = timestamp(SystemTime::now());
        let line = if self.is_json {
            json_line(event.metadata(), &time, fields)
        } else {
            console_line(event.metadata(), &time, fields)
        };
        remember(&line);
        // Wait longer for an error to be written, because the process may exit right after it.
        let is_error = *event.metadata().level() == Level::ERROR;
        self.writer.write(line, Duration::from_millis(if is_error { 1000 } else { 20 }));
    }
}

impl ZapLayer {
    fn new(mut outputs: Vec<LogOutput>, is_json: bool) -> io::Result<Self> {
        let writer = LineWriter::start(move |line| {
            for output in &mut outputs {
                // A full disk or a closed pipe must not stop the member.
                let _unwritten = match output {
                    LogOutput::Stderr => io::stderr().lock().write_all(line.as_bytes()),
                    LogOutput::Stdout => io::stdout().lock().write_all(line.as_bytes()),
                    LogOutput::File(file) => file.write_all(line.as_bytes()),
                    LogOutput::Rotating(file) => file.write_line(line.as_bytes()),
                };
            }
        })?;
        Ok(Self { writer, is_json })
    }
}

/// The message of an event, and its other fields, sorted by name.
#[derive(Default)]
struct EventFields {
    message: String,
    others: Map<String, Value>,
}

impl EventFields {
    fn insert(&mut self, field: &Field, mut value: Value) {
        if let Value::String(text) = &mut value
            && let Cow::Owned(shown) = with_real_paths(text)
        {
            *text = shown;
        }
        match field.name() {
            "message" => self.message = value.as_str().map_or(value.to_string(), str::to_owned),
            // Records of the `log` crate carry their origin in fields with this prefix.
            name if name.starts_with("log.") => {}
            name => {
                self.others.insert(name.to_owned(), value);
            }
        }
    }
}

impl Visit for EventFields {
    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        self.insert(field, format!("{value:?}").into());
    }
    fn record_str(&mut self, field: &Field, value: &str) {
        self.insert(field, value.into());
    }
    fn record_bool(&mut self, field: &Field, value: bool) {
        self.insert(field, value.into());
    }
    fn record_i64(&mut self, field: &Field, value: i64) {
        self.insert(field, value.into());
    }
    fn record_u64(&mut self, field: &Field, value: u64) {
        self.insert(field, value.into());
    }
    fn record_f64(&mut self, field: &Field, value: f64) {
        self.insert(field, value.into());
    }
    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        self.insert(field, value.to_string().into());
    }
}

fn level(metadata: &Metadata<'_>) -> &'static str {
    match *metadata.level() {
        Level::ERROR if metadata.target() == FATAL => "fatal",
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        _ => "debug",
    }
}

/// Formats the source location as `dir/file.rs:NN`, with the last two parts of the path, as etcd's
/// logger zap does.
fn caller(metadata: &Metadata<'_>) -> String {
    let file = metadata.file().unwrap_or("unknown");
    let mut parts = file.rsplitn(3, '/');
    let name = parts.next().unwrap_or(file);
    let short = parts.next().map_or(name.to_owned(), |directory| format!("{directory}/{name}"));
    format!("{short}:{}", metadata.line().unwrap_or(0))
}

fn json_line(metadata: &Metadata<'_>, time: &str, fields: EventFields) -> String {
    let text = |value: &str| Value::from(value).to_string();
    let mut line = format!(
        "{{\"level\":\"{}\",\"ts\":\"{time}\",\"caller\":{},\"msg\":{}",
        level(metadata),
        text(&caller(metadata)),
        text(&fields.message)
    );
    for (name, value) in &fields.others {
        line.push(',');
        line.push_str(&text(name));
        line.push(':');
        line.push_str(&value.to_string());
    }
    escape_as_json(&line) + "}\n"
}

fn console_line(metadata: &Metadata<'_>, time: &str, fields: EventFields) -> String {
    let message = escape_as_json(&fields.message);
    let mut line = format!("{time}\t{}\t{}\t{message}", level(metadata), caller(metadata));
    if !fields.others.is_empty() {
        line.push('\t');
        line.push_str(&escape_as_json(&Value::Object(fields.others).to_string()));
    }
    line.push('\n');
    line
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_text_reaches_a_terminal_with_control_characters() {
        let name = "größe\u{1b}[2J\n\u{7f}\u{9b}\u{202e}";
        for is_json in [true, false] {
            let file = tempfile::NamedTempFile::new().expect("a file");
            let output = open(&file.path().display().to_string(), None).expect("a file");
            let layer = ZapLayer::new(vec![output], is_json).expect("a thread");
            let subscriber = tracing_subscriber::registry().with(layer);
            tracing::subscriber::with_default(subscriber, || tracing::error!(name, "of {name}"));
            let text = fs::read_to_string(file.path()).expect("a log");
            let line = text.strip_suffix('\n').expect("a line");
            assert!(!line.contains(['\u{1b}', '\n', '\u{7f}', '\u{9b}', '\u{202e}']), "{line:?}");
            let fields = &line[line.find('{').expect("fields")..];
            let fields: Value = serde_json::from_str(fields).expect("a JSON object");
            assert!(fields["name"] == name && line.contains("of größe"), "{line}");
        }
    }

    #[test]
    fn lines_are_json_with_fields_after_the_message() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("log");
        let name = path.display().to_string();
        let layer = ZapLayer::new(vec![open(&name, None).expect("a file")], true);
        let subscriber = tracing_subscriber::registry().with(layer.expect("a thread"));
        tracing::subscriber::with_default(subscriber, || {
            tracing::warn!("member-id" = "8e9e", took = 3u64, "slow \"disk\"");
            tracing::error!(target: FATAL, "the end");
        });
        let text = fs::read_to_string(path).expect("a log");
        let lines: Vec<Value> =
            text.lines().map(|line| serde_json::from_str(line).expect("a JSON object")).collect();
        assert_eq!((&lines[1]["level"], &lines[1]["msg"]), (&"fatal".into(), &"the end".into()));
        let line = &lines[0];
        assert_eq!(line["level"], "warn");
        assert_eq!(line["msg"], "slow \"disk\"");
        assert_eq!(line["member-id"], "8e9e");
        assert_eq!(line["took"], 3);
        assert!(line["caller"].as_str().is_some_and(|text| text.starts_with("logging/mod.rs:")));
        assert!(line["ts"].as_str().is_some_and(|text| text.ends_with('Z')));
    }
}
