//! Reads the settings of a member from the file that starts it: a systemd environment file, etcd's
//! config file, or the manifest of a static pod. Commands use these settings in place of flags.
//! Only the settings that the file contains are used, because a service or an image may have
//! different defaults from this binary.

use std::collections::BTreeMap;
use std::path::Path;

use super::file::text_of_file;
use super::flags::FLAGS;
use super::settings::ConfigError;
use super::source;
use super::yaml::{self, Node, Value};

/// The settings in one such file.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MemberFile {
    /// By the name of the flag. Paths are those of this machine, not those of a container.
    settings: BTreeMap<&'static str, String>,
    /// The environment that the file gives the member.
    pub variables: BTreeMap<String, String>,
}

/// How a member is started.
#[derive(Default)]
struct Start {
    arguments: Vec<String>,
    variables: BTreeMap<String, String>,
    /// Paths in the container, each with its place on the host.
    mounts: Vec<(String, String)>,
}

impl MemberFile {
    /// Reads a file of any of the three kinds.
    ///
    /// # Errors
    /// The file cannot be read, has no settings, or a member would refuse one of them.
    pub fn read(path: &str) -> Result<Self, String> {
        let text = text_of_file(path).map_err(reason)?;
        Self::parse(&text, path).map_err(|error| format!("{path}: {error}"))
    }

    /// Reads the text of such a file. `path` is its name for messages.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn parse(text: &str, path: &str) -> Result<Self, String> {
        let mut start = Start::of(text, path)?;
        start.find_config_file_on_host();
        let read = source::read(&start.arguments, start.variables.clone()).map_err(reason)?;
        let read = read.map_err(|_| "the command in the file does not start a member")?;
        let given = FLAGS.iter().filter(|flag| read.is_set(flag.name));
        let settings = given.map(|flag| (flag.name, start.on_host((flag.show)(&read.config))));
        let settings = BTreeMap::from_iter(settings.filter(|(_, value)| !value.is_empty()));
        if settings.is_empty() {
            return Err("the file has no settings of a member".to_owned());
        }
        let variables = start
            .variables
            .iter()
            .map(|(name, value)| (name.clone(), start.on_host(value.clone())));
        Ok(Self { settings, variables: variables.collect() })
    }

    /// The value of one of the member's flags, if the file sets it.
    #[must_use]
    pub fn get(&self, flag: &str) -> Option<&str> {
        self.settings.get(flag).map(String::as_str)
    }
}

impl Start {
    fn of(text: &str, path: &str) -> Result<Self, String> {
        let first = text.lines().map(str::trim).find(|line| !is_comment(line));
        if first.is_none_or(|line| assignment(line).is_some()) {
            return Self::of_environment_file(text);
        }
        let root = yaml::parse(text)?.root;
        match text_at(&root, "kind") {
            Some("Pod") => Self::of_pod(&root),
            Some(kind) => Err(format!("expected the manifest of a Pod, not of a {kind}")),
            None => {
                Ok(Self { arguments: vec![format!("--config-file={path}")], ..Self::default() })
            }
        }
    }

    /// As systemd reads it: no variable is expanded. Debian's service takes further flags from `DAEMON_ARGS`.
    fn of_environment_file(text: &str) -> Result<Self, String> {
        let mut start = Self::default();
        let mut lines = text.lines().map(str::trim).zip(1..);
        while let Some((line, number)) = lines.next() {
            if is_comment(line) {
                continue;
            }
            let (name, value) =
                assignment(line).ok_or(format!("line {number} is not NAME=VALUE"))?;
            let mut value = value.to_owned();
            let value = loop {
                if let Some(complete) = unquoted(&value) {
                    break complete;
                }
                let (next, _) =
                    lines.next().ok_or(format!("the value in line {number} is not terminated"))?;
                value = format!("{value}\n{next}");
            };
            start.variables.insert(name.to_owned(), value);
        }
        let words = start
            .variables
            .get("DAEMON_ARGS")
            .into_iter()
            .flat_map(|words| words.split_whitespace());
        start.arguments = words.map(str::to_owned).collect();
        Ok(start)
    }

    fn of_pod(pod: &Node) -> Result<Self, String> {
        let spec = child(pod, "spec").ok_or("the Pod has no spec")?;
        let container = match items(spec, "containers") {
            [only] => only,
            all => all
                .iter()
                .find(|it| text_at(it, "name") == Some("etcd"))
                .ok_or("the Pod has no container etcd")?,
        };
        let variables = items(container, "env").iter().filter_map(|variable| {
            Some((text_at(variable, "name")?.to_owned(), text_at(variable, "value")?.to_owned()))
        });
        let variables = BTreeMap::from_iter(variables);
        let expanded = |word: &str| {
            let word = variables.iter().fold(word.to_owned(), |word, (name, value)| {
                word.replace(&format!("$({name})"), value)
            });
            match word.contains("$(") {
                true => Err(format!("{word} needs a variable that only the kubelet knows")),
                false => Ok(word),
            }
        };
        let words = items(container, "command").iter().skip(1).chain(items(container, "args"));
        let arguments = words.filter_map(text_of).map(expanded).collect::<Result<_, _>>()?;
        let mounts = items(container, "volumeMounts").iter().filter_map(|mount| {
            let volume = items(spec, "volumes")
                .iter()
                .find(|it| text_at(it, "name") == text_at(mount, "name"))?;
            let host = Path::new(text_at(child(volume, "hostPath")?, "path")?);
            let host = text_at(mount, "subPath").map_or(host.to_owned(), |below| host.join(below));
            Some((text_at(mount, "mountPath")?.to_owned(), host.display().to_string()))
        });
        Ok(Self { arguments, mounts: mounts.collect(), variables })
    }

    fn find_config_file_on_host(&mut self) {
        let arguments = self.arguments.iter().map(|word| match word.split_once("config-file=") {
            Some((dashes, path)) => {
                format!("{dashes}config-file={}", self.on_host(path.to_owned()))
            }
            None => word.clone(),
        });
        self.arguments = arguments.collect();
        if let Some(path) = self.variables.remove("ETCD_CONFIG_FILE") {
            self.variables.insert("ETCD_CONFIG_FILE".to_owned(), self.on_host(path));
        }
    }

    /// Translates a value that is a path in a mounted volume.
    fn on_host(&self, value: String) -> String {
        let matching = self.mounts.iter().filter_map(|(inside, host)| {
            Some((Path::new(&value).strip_prefix(inside).ok()?, host))
        });
        match matching.min_by_key(|(rest, _)| rest.as_os_str().len()) {
            Some((rest, host)) => {
                Path::new(host).join(rest).components().as_path().display().to_string()
            }
            None => value,
        }
    }
}

fn reason(error: ConfigError) -> String {
    match error {
        ConfigError::Usage(text) => text,
        ConfigError::Invalid(notice) => {
            format!("{} {}", notice.message, notice.value).trim_end().to_owned()
        }
    }
}

fn is_comment(line: &str) -> bool {
    line.is_empty() || line.starts_with(['#', ';'])
}

/// Splits `NAME=VALUE`. A file that a shell reads may have `export` before it.
fn assignment(line: &str) -> Option<(&str, &str)> {
    let (name, value) = line.strip_prefix("export ").unwrap_or(line).split_once('=')?;
    let name = name.trim();
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    is_name.then_some((name, value.trim_start()))
}

/// Removes quotes and escapes. `None` if the value goes on in the next line.
fn unquoted(value: &str) -> Option<String> {
    let mut chars = value.chars().peekable();
    let mut quote = chars.next_if(|c| matches!(c, '"' | '\''));
    let mut text = String::new();
    while let Some(c) = chars.next() {
        match c {
            _ if Some(c) == quote => quote = None,
            '\\' if quote != Some('\'') => text.extend(Some(chars.next()?).filter(|c| *c != '\n')),
            _ => text.push(c),
        }
    }
    quote.is_none().then_some(text)
}

fn child<'a>(node: &'a Node, key: &str) -> Option<&'a Node> {
    let Value::Map(entries) = &node.value else { return None };
    entries.iter().find(|(name, _)| name == key).map(|(_, child)| child)
}

fn items<'a>(node: &'a Node, key: &str) -> &'a [Node] {
    match child(node, key).map(|child| &child.value) {
        Some(Value::List(items)) => items,
        _ => &[],
    }
}

fn text_of(node: &Node) -> Option<&str> {
    let Value::Scalar(scalar) = &node.value else { return None };
    Some(&scalar.written)
}

fn text_at<'a>(node: &'a Node, key: &str) -> Option<&'a str> {
    text_of(child(node, key)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENVIRONMENT: &str = "# m1\r\nETCD_NAME=m1\r\n\r\nexport ETCD_DATA_DIR='/var/lib/my etcd'\n\
        ETCD_INITIAL_CLUSTER=\"m1=https://a:2380,\\\n  m2=https://b:2380\"\nETCD_BACKUP_INTERVAL=30 2 * * *\n\
        DAEMON_ARGS=\"--backup-to /mnt/backups\"\nAWS_REGION=north\n";

    const POD: &str = "apiVersion: v1
kind: Pod
spec:
  containers:
  - command: [etcd, --name=$(NODE), --data-dir=/var/lib/etcd, --cert-file=/etc/pki/server.crt]
    env:
    - {name: NODE, value: cp1}
    - {name: ETCD_BACKUP_TO, value: /backups}
    name: etcd
    volumeMounts:
    - {mountPath: /var/lib/etcd, name: data}
    - {mountPath: /etc/pki, name: certs}
    - {mountPath: /backups, name: backups}
  volumes:
  - {name: data, hostPath: {path: /var/lib/etcd}}
  - {name: certs, hostPath: {path: /etc/kubernetes/pki/etcd}}
  - {name: backups, hostPath: {path: /mnt/nfs}}
";

    #[test]
    fn an_environment_file_is_read_as_systemd_reads_it() {
        let file = MemberFile::parse(ENVIRONMENT, "").expect("it is valid");
        let flags = ["name", "data-dir", "initial-cluster", "backup-interval", "backup-to"];
        let values = [
            "m1",
            "/var/lib/my etcd",
            "m1=https://a:2380,m2=https://b:2380",
            "30 2 * * *",
            "/mnt/backups",
        ];
        assert_eq!(flags.map(|flag| file.get(flag)), values.map(Some));
        assert_eq!(
            (file.get("listen-client-urls"), &file.variables["AWS_REGION"][..]),
            (None, "north")
        );
    }

    #[test]
    fn the_paths_of_a_pod_are_those_of_its_host() {
        let file = MemberFile::parse(POD, "").expect("it is valid");
        let flags = ["name", "data-dir", "cert-file", "backup-to"];
        let values = ["cp1", "/var/lib/etcd", "/etc/kubernetes/pki/etcd/server.crt", "/mnt/nfs"];
        assert_eq!(flags.map(|flag| file.get(flag)), values.map(Some));
    }

    #[test]
    fn what_cannot_be_known_is_refused() {
        for (text, expected) in [
            ("# nothing\n", "no settings"),
            ("ETCD_NAME=\"m1\n", "line 1 is not terminated"),
            ("ETCD_NAME=m1\nif true; then\n", "line 2 is not NAME=VALUE"),
            ("ETCD_BACKUP_KEEP=many\n", "ETCD_BACKUP_KEEP"),
            ("kind: StatefulSet\n", "not of a StatefulSet"),
            (&POD.replace("value: cp1", "valueFrom: {}"), "only the kubelet knows"),
        ] {
            let refusal = MemberFile::parse(text, "").expect_err(text);
            assert!(refusal.contains(expected), "{refusal}");
        }
    }

    #[test]
    fn no_cut_and_no_missing_character_causes_a_panic() {
        let mut accepted = 0;
        for text in [ENVIRONMENT, POD] {
            for at in 0..text.len() {
                let changed =
                    [text[..at].to_owned(), format!("{}{}", &text[..at], &text[at + 1..])];
                accepted +=
                    changed.iter().filter(|text| MemberFile::parse(text, "").is_ok()).count();
            }
        }
        assert!(accepted > 0);
    }
}
