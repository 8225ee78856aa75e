//! The settings that all commands share: from flags, or from the environment variables `ETCDCTL_*`
//! of the same names. This module also turns them into a connected client.

use std::ffi::OsString;
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use kelson_client::{Address, Client, ClientOptions, Connector, Login, TlsOptions};
use kelson_config::FlagValue;
use kelson_net::dns::Resolver;
use kelson_net::tls::TlsError;
use tokio::time::Instant;

use super::print::{Format, Printer};
use super::{args, go, password};
use crate::common::failure::{BAD_ARGUMENTS, BAD_CONNECTION, BAD_FEATURE, Failure, FailureKind};
use crate::common::member_config;

/// Largest request if no flag sets it. Source: etcd's Go client.
const SEND_MAX: usize = 2 << 20;
/// Largest response if no flag sets it. Source: etcd's Go client.
const RECEIVE_MAX: usize = i32::MAX as usize;

/// Variables that only `watch` reads.
const WATCH_VARIABLES: [&str; 2] = ["ETCDCTL_WATCH_KEY", "ETCDCTL_WATCH_RANGE_END"];

/// The settings of one command.
pub struct Settings {
    /// How a client connects. The endpoints are those of the flag, or found by DNS.
    pub options: ClientOptions,
    /// Opens connections, with TLS if the flags ask for it.
    pub connector: Connector,
    pub(super) command_timeout: Duration,
    /// Whether the time limit was chosen by the user.
    pub(super) is_timeout_set: bool,
    /// Whether `--cluster` asks for the endpoints of all members.
    pub(super) is_for_cluster: bool,
    pub(super) printer: Printer,
}

impl Settings {
    /// Reads flags and environment.
    ///
    /// # Errors
    /// A value is not usable, or both a flag and its variable are set.
    pub async fn read(matches: &ArgMatches) -> Result<Settings, Failure> {
        let mut source = Source { matches, variables: variables(matches)? };
        source.add_member_config();
        if source.value("debug")? {
            source.show_all();
        }
        let text = |name| source.value::<String>(name);
        for name in ["cert", "key", "cacert"] {
            if source.is_set(name) && text(name)?.is_empty() {
                let text = format!("empty string is passed to --{name} option");
                return Err(Failure::new(BAD_ARGUMENTS, text));
            }
        }
        let is_discovery_insecure = source.value("insecure-discovery")?;
        let domain = text("discovery-srv")?;
        let is_insecure: bool = source.value("insecure-transport")?;
        let tls = TlsOptions {
            cert: text("cert")?,
            key: text("key")?,
            cacert: text("cacert")?,
            server_name: if is_discovery_insecure { String::new() } else { domain.clone() },
            is_default: false,
            skip_verify: source.value("insecure-skip-tls-verify")?,
        };
        let names_files = !(tls.cert.is_empty() && tls.key.is_empty() && tls.cacert.is_empty());
        let is_default =
            names_files || !tls.server_name.is_empty() || !is_insecure || tls.skip_verify;
        let tls = TlsOptions { is_default, ..tls };
        let mut endpoints = Vec::new();
        if !domain.is_empty() {
            let service = text("discovery-srv-name")?;
            endpoints = discover(&domain, &service, is_discovery_insecure).await?;
        }
        if endpoints.is_empty() {
            endpoints = source.list("endpoints");
        }
        let limit = |name, default: usize| -> Result<usize, Failure> {
            let bytes: i64 = source.value(name)?;
            Ok(usize::try_from(bytes).ok().filter(|bytes| *bytes > 0).unwrap_or(default))
        };
        let send_max = limit("max-request-bytes", SEND_MAX)?;
        let receive_max = limit("max-recv-bytes", RECEIVE_MAX)?;
        if send_max > receive_max {
            return Err(Failure::new(
                BAD_CONNECTION,
                format!(
                    "gRPC message recv limit ({receive_max} bytes) must be greater than send limit \
                     ({send_max} bytes)"
                ),
            ));
        }
        let format = Format::parse(&text("write-out")?)
            .ok_or_else(|| Failure::new(BAD_FEATURE, "unsupported output format"))?;
        let login = login(&text("user")?, text("password")?, text("auth-jwt-token")?)?;
        let connector = connector(&tls)?;
        Ok(Settings {
            options: ClientOptions {
                endpoints,
                tls,
                login,
                dial_timeout: source.value("dial-timeout")?,
                ping_interval: source.value("keepalive-time")?,
                ping_timeout: source.value("keepalive-timeout")?,
                send_max,
                receive_max,
            },
            connector,
            command_timeout: source.value("command-timeout")?,
            is_timeout_set: source.is_set("command-timeout"),
            is_for_cluster: matches.try_get_raw("cluster").is_ok() && source.value("cluster")?,
            printer: Printer::new(format, source.value("hex")?),
        })
    }

    /// When a short command that starts now must end.
    pub(crate) fn deadline(&self) -> Option<Instant> {
        Some(Instant::now() + self.command_timeout)
    }

    /// Returns a client that uses all endpoints.
    ///
    /// # Errors
    /// There is no endpoint, or the login fails.
    pub async fn client(&self, deadline: Option<Instant>) -> Result<Client, Failure> {
        self.client_of(self.options.endpoints.clone(), deadline).await
    }

    /// Returns a client that uses only these endpoints.
    ///
    /// # Errors
    /// There is no endpoint, or the login fails.
    pub(crate) async fn client_of(
        &self,
        endpoints: Vec<String>,
        deadline: Option<Instant>,
    ) -> Result<Client, Failure> {
        if endpoints.is_empty() {
            return Err(Failure::new(BAD_CONNECTION, "etcdclient: no available endpoints"));
        }
        self.open(ClientOptions { endpoints, ..self.options.clone() }, deadline).await
    }

    /// Returns a client for one endpoint. Without `may_log_in`, it sends no password.
    ///
    /// # Errors
    /// The login fails.
    pub(crate) async fn client_at(
        &self,
        endpoint: &str,
        may_log_in: bool,
    ) -> Result<Client, Failure> {
        let endpoints = vec![endpoint.to_owned()];
        let login = self.options.login.clone().filter(|_| may_log_in);
        self.open(ClientOptions { endpoints, login, ..self.options.clone() }, None).await
    }

    /// Only opens a connection.
    ///
    /// # Errors
    /// That of the system or of TLS, which a client hides behind its deadline.
    pub(crate) async fn connects(&self, endpoint: &str) -> std::io::Result<()> {
        let address = Address::parse(endpoint);
        let opened = self.connector.open_http2(&address);
        tokio::time::timeout(self.options.dial_timeout, opened).await?.map(drop)
    }

    async fn open(
        &self,
        options: ClientOptions,
        deadline: Option<Instant>,
    ) -> Result<Client, Failure> {
        let opened = Client::open(options, self.connector.clone(), deadline).await;
        opened
            .map_err(|error| Failure::new(BAD_CONNECTION, &error).of_kind(FailureKind::of(&error)))
    }
}

/// Reads the files that the options name.
///
/// # Errors
/// A file cannot be used, or the certificate or its key is missing.
pub(super) fn connector(tls: &TlsOptions) -> Result<Connector, Failure> {
    if tls.cert.is_empty() != tls.key.is_empty() {
        let text = format!(
            "KeyFile and CertFile must both be present[key: {}, cert: {}]",
            tls.key, tls.cert
        );
        return Err(Failure::new(BAD_ARGUMENTS, text));
    }
    Connector::new(tls.clone()).map_err(|error| match error {
        TlsError::Read { path, source } => {
            Failure::new(BAD_ARGUMENTS, format!("open {path}: {}", go::system_error(&source)))
        }
        error => Failure::new(BAD_ARGUMENTS, error),
    })
}

/// Reads the credentials from the flags. Asks for the password if it is missing.
pub(super) fn login(user: &str, password: String, token: String) -> Result<Option<Login>, Failure> {
    if !token.is_empty() {
        return Ok(Some(Login::Token(token)));
    }
    if user.is_empty() {
        return Ok(None);
    }
    if !password.is_empty() {
        return Ok(Some(Login::Password(user.to_owned(), password)));
    }
    let (name, password) = match user.split_once(':') {
        Some((name, password)) => (name.to_owned(), password.to_owned()),
        None => (user.to_owned(), password::ask("Password: ")?),
    };
    Ok(Some(Login::Password(name, password)))
}

/// Finds the endpoints of a cluster by DNS. Source: the package `srv` of etcd's client.
async fn discover(
    domain: &str,
    service: &str,
    is_insecure_allowed: bool,
) -> Result<Vec<String>, Failure> {
    let resolver = Resolver::from_system().map_err(Failure::error)?;
    let suffix = if service.is_empty() { String::new() } else { format!("-{service}") };
    let mut endpoints = Vec::new();
    let mut failures = Vec::new();
    for (scheme, service) in [("https", "etcd-client-ssl"), ("http", "etcd-client")] {
        match resolver.services(&format!("{service}{suffix}"), domain).await {
            Ok(found) => {
                let url = |host: &str, port| format!("{scheme}://{host}:{port}");
                endpoints.extend(found.iter().map(|record| url(&record.target, record.port)));
            }
            Err(error) => failures.push(error.to_string()),
        }
    }
    if failures.len() == 2 {
        return Err(Failure::error(format!("dns lookup errors: {}", failures.join(" and "))));
    }
    if !is_insecure_allowed {
        endpoints.retain(|endpoint| {
            let is_secure = !endpoint.starts_with("http://");
            if !is_secure {
                eprintln!("ignoring discovered insecure endpoint {endpoint:?}");
            }
            is_secure
        });
    }
    Ok(endpoints)
}

/// The flags and their environment variables.
struct Source<'a> {
    matches: &'a ArgMatches,
    /// Name of the flag, and the value from its variable or from `--member-config`.
    variables: Vec<(String, String)>,
}

impl Source<'_> {
    fn variable(&self, name: &str) -> Option<&str> {
        let found = self.variables.iter().find(|(known, _)| *known == name);
        found.map(|(_, value)| value.as_str())
    }

    /// Connects to the member of `--member-config`, with its own certificate, unless the user has chosen others.
    fn add_member_config(&mut self) {
        let Some(file) = member_config::of(self.matches) else { return };
        // Some commands take exactly one endpoint.
        let first = |list: &str| list.split(',').next().unwrap_or_default().to_owned();
        let value = |setting: &str| {
            file.get(setting)
                .map(|text| if setting.ends_with("-urls") { first(text) } else { text.to_owned() })
        };
        // Each group of flags is taken together, or not at all.
        let groups: [&[(&str, &str)]; 3] = [
            &[("endpoints", "advertise-client-urls")],
            &[("cacert", "trusted-ca-file")],
            &[("cert", "cert-file"), ("key", "key-file")],
        ];
        for group in groups {
            if group.iter().all(|(flag, _)| !self.is_set(flag)) {
                let values = group
                    .iter()
                    .filter_map(|(flag, setting)| Some((flag.to_string(), value(setting)?)));
                self.variables.extend(values);
            }
        }
    }

    fn is_set(&self, name: &str) -> bool {
        let is_flag_set = self.matches.value_source(name) == Some(ValueSource::CommandLine);
        is_flag_set || self.variable(name).is_some()
    }

    fn value<T>(&self, name: &str) -> Result<T, Failure>
    where
        T: FlagValue + Clone + Default + Send + Sync + 'static,
    {
        let given = self.matches.get_one::<T>(name).cloned().unwrap_or_default();
        let Some(text) = self.variable(name) else { return Ok(given) };
        // etcdctl ignores such a value, so it must not end the command.
        Ok(T::parse(text).unwrap_or_else(|_| {
            let variable = variable_of(name);
            let shown = given.show();
            eprintln!("warning: {variable}={text} is not valid; using {shown:?}");
            given
        }))
    }

    fn list(&self, name: &str) -> Vec<String> {
        let texts: Vec<&str> = match self.variable(name) {
            Some(text) => vec![text],
            None => self
                .matches
                .get_many::<String>(name)
                .into_iter()
                .flatten()
                .map(String::as_str)
                .collect(),
        };
        texts
            .iter()
            .filter(|text| !text.is_empty())
            .flat_map(|text| go::csv_fields(text))
            .map(|part| part.trim().to_owned())
            .collect()
    }

    fn show_all(&self) {
        for name in &flags_with_variables() {
            let texts = self.matches.get_raw(name).into_iter().flatten();
            let texts: Vec<_> = texts.map(|text| text.to_string_lossy()).collect();
            let shown = self.variable(name).map_or_else(|| texts.join(","), str::to_owned);
            eprintln!("{}={shown}", variable_of(name));
        }
    }
}

/// The common flags that etcdctl has, too.
fn flags_with_variables() -> Vec<String> {
    let names = args::global_flags().into_iter().map(|flag| flag.get_id().to_string());
    names.filter(|name| name != member_config::FLAG).collect()
}

fn variable_of(flag: &str) -> String {
    format!("ETCDCTL_{}", flag.replace('-', "_").to_uppercase())
}

/// Reads the variables of all flags, and warns about those that belong to none.
fn variables(matches: &ArgMatches) -> Result<Vec<(String, String)>, Failure> {
    let mut names = flags_with_variables();
    // Only two commands have this flag, but it has a variable, too.
    names.push("cluster".to_owned());
    let mut variables = Vec::new();
    for (variable, value) in std::env::vars_os() {
        let variable = lossy(variable);
        let value = lossy(value);
        let Some(name) = names.iter().find(|name| variable_of(name) == variable) else {
            // Until etcd 3.5, this variable chose the API, of which only version 3 is left.
            let is_expected = WATCH_VARIABLES.contains(&variable.as_str())
                || (variable == "ETCDCTL_API" && value == "3");
            if variable.starts_with("ETCDCTL_") && !is_expected {
                eprintln!("warning: unrecognized environment variable {variable}={value}");
            }
            continue;
        };
        let is_flag_given = matches.try_get_raw(name).is_ok()
            && matches.value_source(name) == Some(ValueSource::CommandLine);
        if is_flag_given {
            return Err(Failure::error(format!(
                "conflicting environment variable is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag): {variable}"
            )));
        }
        if !value.is_empty() {
            variables.push((name.clone(), value));
        }
    }
    Ok(variables)
}

fn lossy(text: OsString) -> String {
    text.to_string_lossy().into_owned()
}
