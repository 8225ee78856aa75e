//! The `kelson` binary: reads the settings, starts logging and the async runtime, runs the member,
//! and turns the result into an exit code. It can be installed as `etcd`, `etcdctl` and `etcdutl`,
//! and then behaves like that binary.
//!
//! Each module uses only those above it in this list:
//!
//! - `allocator`: the heap and its settings.
//! - `bench`: `kelson bench`, which measures a running cluster.
//! - `commands`: the list of all commands, for the help and for hints.

mod allocator;
mod bench;
mod commands;

use std::ffi::OsString;
use std::process::ExitCode;

use kelson_commands::{eprintln, etcdctl};
use kelson_config::version;
use kelson_config::{ConfigError, Invocation, LoadedConfig, Notice};
use kelson_server::{logging, serve};

fn main() -> ExitCode {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    load_no_name_services();
    kelson_server::shutdown::ignore_idle_signals();
    let text = |text: OsString| text.to_string_lossy().into_owned();
    let mut words = std::env::args_os();
    let binary = words.next().map(text).unwrap_or_default();
    let is_kelson = binary.rsplit('/').next().is_some_and(|name| name.starts_with("kelson"));
    let mut words: Vec<OsString> = words.collect();
    while is_kelson && words.first().is_some_and(|word| word == "help") {
        words.remove(0);
        words.push("--help".into());
    }
    let has_command = words.first().is_some_and(|word| !word.as_encoded_bytes().starts_with(b"-"));
    if has_command || binary.ends_with("etcdctl") {
        // The programs that a command starts inherit this setting.
        allocator::restore_huge_pages();
    }
    // The client comes before `clear_program_path`, because it starts programs that the user names.
    if let Some(code) = etcdctl::run(&binary, &words) {
        return code;
    }
    clear_program_path();
    let arguments: Vec<String> = match words.into_iter().map(OsString::into_string).collect() {
        Ok(arguments) => arguments,
        Err(word) => return refuse_bytes(&format!("the argument {word:?}")),
    };
    if is_kelson && let Some(text) = commands::help(&arguments) {
        return print(&text);
    }
    if let Some(code) = commands::run(&binary, &arguments) {
        return code;
    }
    let environment = std::env::vars_os().map(|(name, value)| (text(name), text(value)));
    match kelson_config::load(&arguments, environment) {
        Ok(Invocation::Help) => print(&kelson_config::help_text()),
        Ok(Invocation::Version) => print(&version::version_text(commands::COMMIT)),
        Ok(Invocation::Run(loaded)) => match changed_variable(&loaded.notices) {
            Some(name) => refuse_bytes(name),
            None => run(*loaded),
        },
        Err(failure) => {
            match commands::hint(&arguments, is_kelson) {
                Some(hint) => eprintln!("{hint}"),
                None => refuse(&failure),
            }
            ExitCode::from(failure.exit_code())
        }
    }
}

/// Prevents sled from running the program `sync`, which it does before it opens a database. `sync`
/// waits for every disk of the machine, so a hanging mount could block the start, and `PATH` could
/// point to a different program of that name. Kelson does not need it, because it checks the data
/// that it reads back. Programs that Kelson itself starts are named by their full path.
#[allow(unsafe_code, reason = "the variable of this process has no safe form")]
fn clear_program_path() {
    // SAFETY: there is only one thread yet, so no other one can read the environment.
    unsafe { std::env::set_var("PATH", "/dev/null") };
}

/// Lets the C library find host names in `/etc/hosts` and DNS only. `/etc/nsswitch.conf` may name
/// more services, such as `resolve`. Each of them is a library of this machine, and loading it
/// crashes a static binary that contains another version of the C library.
#[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
#[allow(unsafe_code, reason = "the C library offers this setting only as a function of its own")]
fn load_no_name_services() {
    use std::ffi::{c_char, c_int};
    unsafe extern "C" {
        fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
    }
    // SAFETY: both texts end with a zero, and no other thread can look up a name yet.
    let failed = unsafe { __nss_configure_lookup(c"hosts".as_ptr(), c"files dns".as_ptr()) };
    assert_eq!(failed, 0, "the C library knows the database of hosts and both services");
}

/// Writes to standard output. If its reader has exited, that is not an error.
fn print(text: &str) -> ExitCode {
    use std::io::Write;
    let _reader_is_gone = std::io::stdout().write_all(text.as_bytes());
    ExitCode::SUCCESS
}

/// A variable that the settings come from, and that had to be changed to become text.
fn changed_variable(notices: &[Notice]) -> Option<&str> {
    let used = notices
        .iter()
        .filter(|notice| notice.field == "environment-variable" && !notice.is_warning);
    used.map(|notice| notice.value.as_str())
        .find(|name| std::env::var_os(name).is_some_and(|value| value.to_str().is_none()))
}

/// With its bytes replaced, a path would name another file, and a member would serve an empty store from it.
fn refuse_bytes(what: &str) -> ExitCode {
    eprintln!(
        "Error: {what} is not UTF-8. For a path, create a link with a UTF-8 name, and use the \
         link. If an earlier Kelson ran with this path, it used a path with \u{fffd} in place of \
         these bytes."
    );
    ExitCode::from(2)
}

fn refuse(failure: &ConfigError) {
    match failure {
        ConfigError::Usage(text) => eprintln!("{text}\n{}", kelson_config::usage_hint(text)),
        ConfigError::Invalid(notice) => {
            logging::start_default();
            log_notice(notice);
        }
    }
}

/// Logs a notice. `tracing` requires field names that are known at compile time.
fn log_notice(notice: &Notice) {
    macro_rules! log_with_field {
        ($($name:literal)|*) => {
            match (notice.is_warning, notice.field) {
                $(
                    (true, $name) => tracing::warn!($name = notice.value, "{}", notice.message),
                    (false, $name) => tracing::info!($name = notice.value, "{}", notice.message),
                )*
                (true, _) => tracing::warn!("{}", notice.message),
                (false, _) => tracing::info!("{}", notice.message),
            }
        };
    }
    log_with_field!("flag" | "environment-variable" | "feature-gate" | "key" | "path" | "setting");
}

/// Fewest worker threads, so that a long request on one processor does not delay heartbeats. More
/// threads than processors cost a tenth more time per call.
const WORKERS_MIN: usize = 2;

fn run(LoadedConfig { config, notices }: LoadedConfig) -> ExitCode {
    if let Err(error) = logging::start(&config) {
        eprintln!("cannot open the log: {error}");
        return ExitCode::FAILURE;
    }
    notices.iter().for_each(log_notice);
    #[cfg(feature = "failpoints")]
    if let Err(reason) = kelson_server::failpoints::start() {
        eprintln!("{reason}");
        return ExitCode::FAILURE;
    }
    allocator::fit_to(serve::memory_limit(&config));
    let threads = std::thread::available_parallelism().map_or(1, usize::from).max(WORKERS_MIN);
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    let runtime = match runtime.worker_threads(threads).enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => {
            tracing::error!(target: logging::FATAL, %error, "cannot start the runtime");
            return ExitCode::FAILURE;
        }
    };
    let auto_heal = config.auto_heal;
    let ended = runtime.block_on(async { tokio::spawn(serve::run(config)).await });
    match ended {
        Ok(Ok(end)) => {
            runtime.shutdown_background();
            match end {
                serve::ExitReason::Signal(signal) => signal.end_process(),
                serve::ExitReason::Removed => ExitCode::SUCCESS,
            }
        }
        Ok(Err(error)) => {
            let has_run = matches!(error, serve::ServeError::DiffersFromEtcd(_));
            let message = if has_run { "the member stops" } else { "cannot start the member" };
            tracing::error!(target: logging::FATAL, %error, "{message}");
            ExitCode::from(serve::failure_code(error.needs_operator(auto_heal)))
        }
        Err(error) => {
            tracing::error!(target: logging::FATAL, %error, "the server failed");
            ExitCode::FAILURE
        }
    }
}
