//! Builds the shell commands that replace a member whose data is damaged or lost, with its own id,
//! name, URLs and certificates filled in. It does not run them: the operator decides whether to
//! give up the member. Called when a member cannot start.

use kelson_config::Config;
use kelson_raft::StartError;
use kelson_report::text::quoted;

/// The commands to replace this member, for a shell in which `ENDPOINTS` holds client URLs of the
/// remaining members. `None` if a replacement would not help, or if this is the only member. Also
/// logs what the commands need if authentication is enabled, which this member cannot tell.
pub(crate) fn commands(config: &Config, error: &StartError) -> Option<String> {
    let alone = config.initial_cluster.split(',').count() < 2 && !error.has_other_members();
    let joins = config.initial_cluster_state == "existing"
        || !config.discovery_srv.is_empty()
        || !config.discovery_token.is_empty();
    if !error.is_data_loss() || (alone && !joins) {
        return None;
    }
    let mut etcdctl = "etcdctl --endpoints=$ENDPOINTS".to_owned();
    let tls = &config.client_tls;
    let files = [
        ("cacert", &tls.trusted_ca_file, true),
        ("cert", &tls.cert_file, tls.client_cert_auth),
        ("key", &tls.key_file, tls.client_cert_auth),
    ];
    for (flag, file, wanted) in files {
        if wanted && !file.is_empty() {
            etcdctl += &format!(" --{flag}={}", quoted(file));
        }
    }
    // Without an id in the data directory, the commands find it by name in the member list.
    let id = match error.member() {
        Some(id) => format!("{id:x}"),
        None => {
            let column = format!(", {}, ", config.name);
            format!("$({etcdctl} member list | grep -F {} | cut -d, -f1)", quoted(&column))
        }
    };
    let member_dir = std::path::Path::new(&config.data_dir).join("member");
    let aside = if member_dir.exists() {
        let member_dir = member_dir.display().to_string();
        format!("mv {} {} && ", quoted(&member_dir), quoted(&format!("{member_dir}.damaged")))
    } else {
        String::new()
    };
    let urls: Vec<String> =
        config.initial_advertise_peer_urls.iter().map(ToString::to_string).collect();
    let name = quoted(&config.name);
    let urls = urls.join(",");
    // Not a flag in the commands: etcdctl refuses `--user` if ETCDCTL_USER is set too.
    tracing::error!(
        "if authentication is enabled, the commands in the next message need a user with the role \
         root: run `export ETCDCTL_USER=NAME:PASSWORD` first"
    );
    Some(format!(
        "{etcdctl} member remove {id} && {aside}{etcdctl} member add {name} --peer-urls={}",
        quoted(&urls)
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_and_an_id_that_is_known_are_put_in() {
        let mut config = Config {
            name: "m1".into(),
            initial_cluster: "m1=https://10.0.0.1:2380,m2=https://10.0.0.2:2380".into(),
            data_dir: "/nowhere".into(),
            ..Config::default()
        };
        config.client_tls.trusted_ca_file = "/pki/ca.crt".into();
        config.client_tls.cert_file = "/pki/server.crt".into();
        config.client_tls.key_file = "/pki/server.key".into();
        config.client_tls.client_cert_auth = true;
        let text = commands(&config, &StartError::AlreadyBootstrapped(0xab)).expect("commands");
        let etcdctl = "etcdctl --endpoints=$ENDPOINTS --cacert=/pki/ca.crt --cert=/pki/server.crt \
                       --key=/pki/server.key";
        assert!(text.starts_with(&format!("{etcdctl} member remove ab && {etcdctl} ")), "{text}");
        assert!(commands(&config, &StartError::Removed(1)).is_none(), "no loss");
        config.initial_cluster = "m1=https://10.0.0.1:2380".into();
        let lost = StartError::Lost {
            member: None,
            damage: String::new(),
            advice: String::new(),
            needs_replacing: true,
            has_other_members: false,
        };
        assert!(commands(&config, &lost).is_none(), "alone");
        assert!(
            commands(&config, &StartError::AlreadyBootstrapped(0xab)).is_some(),
            "told by others"
        );
    }
}
