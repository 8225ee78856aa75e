//! Requests a report from each member. One member's report covers all members, but is not enough,
//! because that member may be the one that is partitioned from the others.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{OptionFuture, join_all};
use kelson_api::Error;
use kelson_api::etcdserverpb::StatusRequest;
use kelson_client::Client;
use kelson_report::model::{Member, Report};
use tokio::time::timeout;

use super::fetch;
use crate::common::failure::{Failure, FailureKind};
use crate::etcdctl::settings::Settings;

/// Longest wait for a member that another one has not reached. It takes 2 s if it reaches nobody itself.
const SECOND_OPINION_TIME: Duration = Duration::from_secs(4);

/// What the members have said.
#[derive(Default)]
pub(super) struct Opinions {
    /// At least one, all of one cluster. Those of the endpoints come first, in their order.
    pub(super) views: Vec<Report>,
    /// The addresses that have given no report.
    pub(super) silent: Vec<Silence>,
    /// For each endpoint that is not of the cluster of the first one, what shows that.
    pub(super) strangers: Vec<String>,
}

pub(super) struct Silence {
    pub(super) address: String,
    pub(super) error: String,
    pub(super) kind: Kind,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    /// No connection comes about.
    Closed,
    /// It may be a member that runs, such as one that asks for a certificate.
    Unknown,
    /// An etcd answers.
    Etcd { has_leader: bool, cluster_id: Option<u64> },
}

/// Asks each endpoint, and then the members that are missing in the reports, at their client URLs.
///
/// # Errors
/// No endpoint has given a report.
pub(super) async fn ask(settings: &Settings, for_support: bool) -> Result<Opinions, Failure> {
    let named = &settings.options.endpoints;
    let mut opinions = Opinions::default();
    let asked = named.iter().map(|endpoint| ask_at(settings, endpoint, true, for_support, None));
    for answer in join_all(asked).await {
        let stranger = opinions.add(answer);
        opinions.strangers.extend(stranger);
    }
    if let Some(first) = opinions.views.first() {
        let strangers = opinions.silent.iter().filter_map(|silence| {
            let Kind::Etcd { cluster_id: Some(id), .. } = silence.kind else { return None };
            let id = format!("{id:x}");
            (id != first.cluster_id).then(|| of_other_cluster(&silence.address, &id, first))
        });
        opinions.strangers.extend(strangers);
    }
    if opinions.views.is_empty() {
        let is_etcd = !opinions.silent.is_empty()
            && opinions.silent.iter().all(|silence| matches!(silence.kind, Kind::Etcd { .. }));
        let kind = if is_etcd { FailureKind::NotKelson } else { FailureKind::Other };
        let errors: Vec<_> = opinions.silent.into_iter().map(|silence| silence.error).collect();
        let text =
            if errors.is_empty() { "there is no endpoint".to_owned() } else { errors.join("; ") };
        return Err(Failure::error(text).of_kind(kind));
    }
    let further = second_opinions(&opinions.views, named);
    // Anybody may listen at the address of a silent member, so a login goes only to one that the user has
    // named, or that shows a certificate.
    let asked = further.iter().map(|url| {
        ask_at(settings, url, url.starts_with("https://"), for_support, Some(SECOND_OPINION_TIME))
    });
    for answer in join_all(asked).await {
        // Another cluster may have taken the address of a member. The user has not named it.
        let _stranger = opinions.add(answer);
    }
    Ok(opinions)
}

/// A login needs a leader, so a member is also asked without it, for what it shows to anybody.
async fn ask_at(
    settings: &Settings,
    address: &str,
    may_log_in: bool,
    for_support: bool,
    limit: Option<Duration>,
) -> Result<(String, Report), Silence> {
    let attempt = async |has_login: bool, for_support: bool| {
        let asked = async {
            let opened = settings.client_at(address, has_login).await;
            let client = opened.map_err(|mut failure| {
                failure.text = format!("{address}: {}", failure.text);
                (failure, Kind::Unknown)
            })?;
            match fetch(settings, &client, address, for_support).await {
                Ok(report) => Ok(report),
                Err(failure) if failure.kind == FailureKind::NotKelson => {
                    Err((failure, etcd(settings, &client).await))
                }
                Err(failure) => Err((failure, Kind::Unknown)),
            }
        };
        let late = || Err((Failure::error(format!("{address}: no report in time")), Kind::Unknown));
        timeout(limit.unwrap_or(Duration::MAX), asked).await.unwrap_or_else(|_| late())
    };
    let has_user = settings.options.login.is_some();
    let (first, anonymous, connected) = tokio::join!(
        attempt(may_log_in, for_support && (may_log_in || !has_user)),
        OptionFuture::from((has_user && may_log_in).then(|| attempt(false, false))),
        settings.connects(address),
    );
    let is_refused = |failure: &Failure| {
        matches!(failure.kind, FailureKind::Refused(Error::AuthFailed | Error::PermissionDenied))
    };
    let answer = match (first, anonymous) {
        (Err((failure, Kind::Unknown)), Some(answer)) if !is_refused(&failure) => answer,
        (first, _) => first,
    };
    answer.map(|report| (address.to_owned(), report)).map_err(|(failure, kind)| {
        let (error, kind) = match connected {
            Err(cause) if kind == Kind::Unknown => {
                use std::io::ErrorKind::{
                    ConnectionRefused, HostUnreachable, NetworkUnreachable, TimedOut,
                };
                let is_closed = matches!(
                    cause.kind(),
                    ConnectionRefused | HostUnreachable | NetworkUnreachable | TimedOut
                );
                (format!("{address}: {cause}"), if is_closed { Kind::Closed } else { kind })
            }
            _ => (failure.text, kind),
        };
        Silence { address: address.to_owned(), error, kind }
    })
}

async fn etcd(settings: &Settings, client: &Client) -> Kind {
    let status = client.until(settings.deadline()).call(StatusRequest {}).await;
    let status = status.unwrap_or_default();
    Kind::Etcd { has_leader: status.leader != 0, cluster_id: status.header.map(|it| it.cluster_id) }
}

fn of_other_cluster(address: &str, id: &str, first: &Report) -> String {
    format!(
        "{address} belongs to another cluster, {id}, than {}, whose cluster is {}",
        first.served_by, first.cluster_id
    )
}

/// Restores with the same flags give the same ids, so the views of one cluster must also have a member in common.
fn share_a_member(one: &Report, other: &Report) -> bool {
    let is_same = |own: &Member, other: &Member| {
        let is_unpublished = own.client_urls.is_empty() || other.client_urls.is_empty();
        own.id == other.id
            && (is_unpublished
                || (&own.name, &own.client_urls) == (&other.name, &other.client_urls))
    };
    // A member that has just joined knows only the past of its cluster.
    let is_behind = |view: &Report| !view.members.iter().any(|it| it.name == view.served_by);
    is_behind(one)
        || is_behind(other)
        || one.members.iter().any(|own| other.members.iter().any(|other| is_same(own, other)))
}

impl Opinions {
    /// Returns what shows that the answer comes from another cluster than the first one.
    fn add(&mut self, answer: Result<(String, Report), Silence>) -> Option<String> {
        let (address, view) = answer.map_err(|silence| self.silent.push(silence)).ok()?;
        let error = match self.views.first() {
            Some(first) if first.cluster_id != view.cluster_id => {
                of_other_cluster(&address, &view.cluster_id, first)
            }
            Some(first) if !share_a_member(first, &view) => format!(
                "{address} belongs to another cluster than {}: it has the same id, but no member in common",
                first.served_by
            ),
            _ => {
                self.views.push(view);
                return None;
            }
        };
        self.silent.push(Silence { address, error: error.clone(), kind: Kind::Unknown });
        Some(error)
    }

    /// Adds what this command has learned at the client URLs of the members that a view lacks.
    pub(super) fn complete_views(&mut self) {
        let members = self.views.iter_mut().flat_map(|view| &mut view.members);
        for member in members.filter(|member| member.is_silent()) {
            let at = |url: &String| self.silent.iter().find(|it| is_same(url, &it.address));
            let tried: Vec<&Silence> = member.client_urls.iter().filter_map(at).collect();
            let has = |kind| tried.iter().any(|silence| silence.kind == kind);
            let etcds = || {
                tried.iter().filter_map(|silence| match silence.kind {
                    Kind::Etcd { has_leader, .. } => Some(has_leader),
                    _ => None,
                })
            };
            member.has_other_leader = etcds().any(|has_leader| has_leader);
            member.is_cut_off = etcds().next().is_some();
            member.is_unreachable = has(Kind::Closed)
                && tried.iter().all(|it| it.kind == Kind::Closed)
                && tried.len() == member.client_urls.len();
            member.client_error = tried.first().map(|it| it.error.clone()).unwrap_or_default();
        }
        // Such a view has no URLs, so only the number of closed endpoints can be compared.
        let closed = BTreeSet::from_iter(self.silent.iter().map(|it| &it.address)).len();
        let are_all_closed = self.silent.iter().all(|silence| silence.kind == Kind::Closed);
        for view in self.views.iter_mut().filter(|view| view.is_anonymous()) {
            let silent = Vec::from_iter(view.members.iter_mut().filter(|it| it.is_silent()));
            if are_all_closed && closed >= silent.len() {
                silent.into_iter().for_each(|member| member.is_unreachable = true);
            }
        }
    }
}

/// The client URLs of the members that the first view lacks, unless a view has all.
fn second_opinions(views: &[Report], named: &[String]) -> BTreeSet<String> {
    if views.iter().any(|view| !view.members.iter().any(Member::is_silent)) {
        return BTreeSet::new();
    }
    let has_spoken = |member: &Member| views.iter().any(|view| view.served_by == member.name);
    let silent = views[0].members.iter().filter(|it| it.is_silent() && !has_spoken(it));
    let urls = silent.flat_map(|member| &member.client_urls);
    urls.filter(|url| !named.iter().any(|endpoint| is_same(url, endpoint))).cloned().collect()
}

/// Whether an endpoint is this URL, with or without its scheme.
fn is_same(url: &str, endpoint: &str) -> bool {
    url == endpoint || url.split_once("://").is_some_and(|(_, address)| address == endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_whose_ports_are_all_closed_is_unreachable() {
        let learned = |kinds: &[Kind]| {
            let client_urls = vec!["http://h:0".to_owned(), "https://h:1".to_owned()];
            let members = vec![Member { client_urls, ..Member::default() }];
            let silence = |(&kind, port)| Silence {
                address: format!("h:{port}"),
                error: String::new(),
                kind,
            };
            let silent = kinds.iter().zip(0..).map(silence).collect();
            let mut opinions = Opinions {
                views: vec![Report { members, ..Report::default() }],
                silent,
                ..Opinions::default()
            };
            opinions.complete_views();
            let member = &opinions.views[0].members[0];
            (member.is_unreachable, member.is_cut_off, member.has_other_leader)
        };
        assert_eq!(learned(&[Kind::Closed, Kind::Closed]), (true, false, false));
        assert_eq!(learned(&[Kind::Closed, Kind::Unknown]), (false, false, false));
        assert_eq!(learned(&[Kind::Closed]), (false, false, false));
        assert_eq!(
            learned(&[Kind::Etcd { has_leader: true, cluster_id: None }]),
            (false, true, true)
        );
    }

    #[test]
    fn without_a_login_each_silent_member_needs_a_closed_endpoint() {
        let are_unreachable = |kinds: &[Kind]| {
            let members = vec![Member::default(), Member::default()];
            let views = vec![Report { members, is_restricted: true, ..Report::default() }];
            let silence = |(&kind, port)| Silence {
                address: format!("h:{port}"),
                error: String::new(),
                kind,
            };
            let silent = kinds.iter().zip(0..).map(silence).collect();
            let mut opinions = Opinions { views, silent, ..Opinions::default() };
            opinions.complete_views();
            opinions.views[0].members.iter().all(|member| member.is_unreachable)
        };
        assert!(are_unreachable(&[Kind::Closed, Kind::Closed]));
        assert!(!are_unreachable(&[Kind::Closed]));
        assert!(!are_unreachable(&[Kind::Closed, Kind::Unknown]));
    }
}
