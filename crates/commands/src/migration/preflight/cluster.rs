//! Asks each member at its peer URL for its release and its list of members, and the local member
//! for its health.

use futures::future::join_all;
use kelson_client::{Address, Connector, TlsOptions};
use kelson_config::{Config, TlsSettings};
use kelson_etcd_files::Release;
use kelson_net::dial::Dialer;
use kelson_report::text::shortened;
use serde::Deserialize;

use super::answers::{Answers, Stop};
use super::local::tls_of;
use super::pages::{ANSWER_TIME, Metrics, Page, reachable};

/// A row of the page `/members`.
#[derive(Clone, Default, Deserialize)]
#[serde(default)]
pub(super) struct Member {
    pub(super) id: u64,
    pub(super) name: String,
    #[serde(rename = "peerURLs")]
    peer_urls: Option<Vec<String>>,
    #[serde(rename = "isLearner")]
    pub(super) is_learner: bool,
}

impl Member {
    pub(super) fn urls(&self) -> Vec<String> {
        let mut urls = self.peer_urls.clone().unwrap_or_default();
        urls.sort_unstable();
        urls
    }

    /// Such as `m1 (8e9e05c52164694d)`.
    pub(super) fn shown(&self) -> String {
        let name = if self.name.is_empty() { "a member that has never run" } else { &self.name };
        format!("{} ({:x})", shortened(name.as_bytes()), self.id)
    }
}

/// The members as this etcd lists them.
pub(super) struct Cluster {
    pub(super) members: Vec<Member>,
    /// Those that have answered, each with the URL.
    pub(super) reached: Vec<(Member, String)>,
    /// The release of this etcd.
    pub(super) release: Release,
    /// The members that run etcd 3.5.
    oldest: Vec<u64>,
}

impl Cluster {
    /// With TLS, etcd 3.5 closes a connection for HTTP/2 without an answer.
    pub(super) fn closes_http2(&self, member: &Member) -> bool {
        self.oldest.contains(&member.id)
    }
}

#[derive(Deserialize)]
struct Versions {
    etcdserver: String,
    etcdcluster: String,
}

/// What a member says.
struct View {
    versions: Versions,
    cluster_id: String,
    members: Vec<Member>,
    /// etcd 3.4 does not tell, nor does a member without a leader.
    is_downgrading: Result<bool, String>,
}

impl View {
    async fn of(dialer: &Dialer, url: &str) -> Result<Self, String> {
        let page = |path| Page::of_peer(dialer, url, path, "", ANSWER_TIME);
        let versions: Versions = page("/version").await?.json()?;
        let list = page("/members").await?;
        let cluster_id = list.header("x-etcd-cluster-id").unwrap_or_default().to_owned();
        let mut members: Vec<Member> = list.json()?;
        members.sort_by_key(|member| member.id);
        let is_downgrading = page("/downgrade/enabled").await.and_then(|page| page.json());
        Ok(Self { versions, cluster_id, members, is_downgrading })
    }

    /// Tries one URL after the other.
    async fn of_any(dialer: &Dialer, urls: Vec<String>) -> Result<(String, Self), String> {
        let mut errors = Vec::new();
        for url in urls {
            match Self::of(dialer, &url).await {
                Ok(view) => return Ok((url, view)),
                Err(error) => errors.push(format!("{url}: {error}")),
            }
        }
        Err(errors.join("; "))
    }

    /// What Raft depends on.
    fn list(&self) -> String {
        let each = self.members.iter().map(|member| {
            let role = if member.is_learner { "learner" } else { "voter" };
            format!("{role} {:x} at {}", member.id, member.urls().join(","))
        });
        format!("cluster {} with {}", self.cluster_id, each.collect::<Vec<_>>().join(", "))
    }
}

pub(super) async fn check(
    config: &Config,
    dialer: &Dialer,
    answers: &mut Answers,
) -> Result<Cluster, Stop> {
    let own = ask_own(config).await.map_err(|error| {
        let fix = "Give the same --listen-peer-urls and --peer-* flags as etcd has. If the error is about a \
                   certificate, renew it, for server and client use.";
        answers.no("members", format!("this etcd does not answer at {error}"), fix)
    })?;
    let release = peer_release("this etcd", &own.versions.etcdserver, answers)?;
    let asked = own.members.iter().map(|member| View::of_any(dialer, member.urls()));
    let mut reached = Vec::new();
    let mut views = Vec::new();
    for (member, answer) in own.members.iter().zip(join_all(asked).await) {
        match answer {
            Ok((url, view)) => {
                reached.push((member.clone(), url));
                views.push((member, view));
            }
            Err(error) => {
                let fix = format!(
                    "Start it. If it runs, check the firewall, and that its certificate is valid for this URL. \
                     If it is gone for good, run `etcdctl member remove {:x}`.",
                    member.id
                );
                answers.no(
                    "members",
                    format!("Kelson would not reach {} at {error}", member.shown()),
                    fix,
                );
            }
        }
    }
    let mut agree = views.len() == own.members.len();
    for (member, view) in views.iter().filter(|(_, view)| view.list() != own.list()) {
        let text =
            format!("{} knows {}, but this etcd knows {}", member.shown(), view.list(), own.list());
        let fix = "If members are being changed, wait until that is done. Otherwise replace the member whose \
                   list differs from that of the majority.";
        answers.no("members", text, fix);
        agree = false;
    }
    if own.members.iter().all(|member| member.name != config.name) {
        let text = format!(
            "the etcd at --listen-peer-urls knows no member with the name {:?}",
            config.name
        );
        answers.no("members", text, "Give the same --name and --listen-peer-urls as etcd has.");
    } else if agree {
        let names: Vec<String> = own.members.iter().map(Member::shown).collect();
        answers.yes(
            "members",
            format!("all answer at their peer URLs, with the same list: {}", names.join(", ")),
        );
    }
    releases(&own, &views, answers)?;
    // Later releases do not start with such keys.
    if own.versions.etcdserver.starts_with("3.5.") {
        super::local::v2_keys(config, answers);
    }
    let oldest = views.iter().filter(|(_, view)| view.versions.etcdserver.starts_with("3.5."));
    let oldest = oldest.map(|(member, _)| member.id).collect();
    Ok(Cluster { members: own.members, reached, release, oldest })
}

/// Asks at the listen URLs, for which a certificate need not be valid.
async fn ask_own(config: &Config) -> Result<View, String> {
    let trusting = TlsSettings {
        auto_tls: true,
        trusted_ca_file: String::new(),
        allowed_cn: Vec::new(),
        allowed_hostname: Vec::new(),
        ..tls_of(config, &config.peer_tls, "peer")
    };
    let dialer = Dialer::new(config, &trusting).map_err(|error| error.to_string())?;
    Ok(View::of_any(&dialer, config.listen_peer_urls.iter().map(reachable).collect()).await?.1)
}

fn releases(own: &View, views: &[(&Member, View)], answers: &mut Answers) -> Result<(), Stop> {
    let each = views
        .iter()
        .map(|(member, view)| peer_release(&member.shown(), &view.versions.etcdserver, answers));
    // Each member is reported before the checks end.
    each.collect::<Vec<_>>().into_iter().try_for_each(|release| release.map(drop))?;
    let Versions { etcdserver, etcdcluster } = &own.versions;
    if !Release::of(etcdcluster).is_some_and(Release::is_peer) {
        let fix = "Start all members, and wait until etcd has raised the cluster version to their \
             release.";
        answers.no("release", format!("the version of the cluster is {etcdcluster}"), fix);
    } else if let Err(error) = &own.is_downgrading {
        let text = format!("this etcd does not report whether a downgrade is under way: {error}");
        answers.no("release", text, "Start all members, and wait until they have a leader.");
    } else if own.is_downgrading == Ok(true) {
        answers.no(
            "release",
            "a downgrade is under way",
            "Finish it, or run `etcdctl downgrade cancel`.",
        );
    } else {
        answers.yes("release", format!("etcd {etcdserver}, in a cluster of version {etcdcluster}, can be migrated while it serves"));
    }
    Ok(())
}

/// The release, if it can share a cluster with Kelson.
fn peer_release(who: &str, version: &str, answers: &mut Answers) -> Result<Release, Stop> {
    let oldest = Release::OLDEST_PEER;
    let newest = Release::NEWEST;
    let fix = match Release::of(version) {
        Some(release) if release.is_peer() => return Ok(release),
        Some(release) => release.refusal().unwrap_or_else(|| {
            format!(
                "upgrade the cluster to etcd {oldest} first. Or move all members at once, with a pause for the \
                 clients: see \"All members at once\" in docs/internals/MIGRATION.md"
            )
        }),
        None => format!("run a release of etcd from {oldest} to {newest}"),
    };
    let text = format!(
        "{who} has version {}, which cannot share a cluster with Kelson",
        shortened(version.as_bytes())
    );
    Err(answers.no("release", text, fix + "."))
}

/// Checks that this etcd has a leader, no alarm and no v2 keys, and returns its metrics. `given` is a client
/// certificate and its key.
pub(super) async fn health(
    config: &Config,
    given: Option<(String, String)>,
    answers: &mut Answers,
) -> Result<Metrics, Stop> {
    let (health, v2_keys, metrics) = client_pages(config, given).await.map_err(|error| {
        let fix = "Give the same --listen-client-urls as etcd has. If etcd requires a client \
             certificate and accepts none of its own certificates, put --cert and --key before \
             etcd's flags.";
        answers.no("health", format!("this etcd does not answer at {error}"), fix)
    })?;
    if health.is_ok() {
        answers.yes("health", "this etcd has a leader and a majority, and there is no alarm");
    } else {
        let fix = "Start all members. If `etcdctl alarm list` shows an alarm, fix its cause and \
            disarm it.";
        answers.no("health", format!("this etcd is not healthy: {}", health.beginning()), fix);
    }
    // With users, the v2 API does not say whether it has keys.
    if v2_keys.has_status("401") || v2_keys.is_ok() && v2_keys.body.contains("\"nodes\"") {
        let fix = "Move their clients to the v3 API, delete the keys, and restart etcd without --enable-v2.";
        answers.no(
            "keys",
            "this etcd serves keys through the v2 API, which Kelson does not have",
            fix,
        );
    }
    Ok(metrics)
}

/// Tries each URL that has these pages, with each certificate that is at hand.
async fn client_pages(
    config: &Config,
    given: Option<(String, String)>,
) -> Result<(Page, Page, Metrics), String> {
    let sides =
        [tls_of(config, &config.client_tls, "client"), tls_of(config, &config.peer_tls, "peer")];
    let own = sides.into_iter().flat_map(|side| {
        [(side.client_cert_file, side.client_key_file), (side.cert_file, side.key_file)]
    });
    let mut pairs: Vec<_> =
        given.into_iter().chain(own).filter(|(cert, _)| !cert.is_empty()).collect();
    if pairs.is_empty() {
        pairs.push(Default::default());
    }
    let is_split = !config.listen_client_http_urls.is_empty();
    let urls = if is_split { &config.listen_client_http_urls } else { &config.listen_client_urls };
    let mut errors = Vec::new();
    for url in urls.iter().chain(&config.listen_metrics_urls) {
        let address = Address::parse(&reachable(url));
        for (cert, key) in pairs.iter().take(if url.is_tls() { usize::MAX } else { 1 }).cloned() {
            let read = async {
                // The address is one of this machine, and nothing secret is sent.
                let options = TlsOptions { cert, key, skip_verify: true, ..TlsOptions::default() };
                let connector = Connector::new(options).map_err(|error| error.to_string())?;
                let metrics = Page::of(ANSWER_TIME, connector.page(&address, "/metrics")).await?;
                if !metrics.is_ok() {
                    return Err(format!("it answers {}", metrics.beginning()));
                }
                let health = Page::of(ANSWER_TIME, connector.page(&address, "/health")).await?;
                let v2_keys = Page::of(ANSWER_TIME, connector.page(&address, "/v2/keys")).await?;
                Ok((health, v2_keys, Metrics(metrics.body)))
            };
            match read.await {
                Ok(pages) => return Ok(pages),
                Err(error) => errors.push(format!("{url}: {error}")),
            }
        }
    }
    errors.dedup();
    Err(errors.join("; "))
}
