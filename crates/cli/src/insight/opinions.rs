//! Asks the members for their reports. Each asks the others itself, but may be the one that is cut off.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::join_all;
use kelson_server::report::model::{Member, Report};

use super::{NOT_KELSON, fetch};
use crate::ctl::Failure;
use crate::ctl::settings::Settings;

/// Longest wait for a member that another one has not reached. It takes 2 s if it reaches nobody itself.
const SECOND_OPINION_TIME: Duration = Duration::from_secs(4);

/// What the members have said.
#[derive(Default)]
pub(super) struct Opinions {
    /// At least one. Those of the endpoints come first, in their order.
    pub(super) views: Vec<Report>,
    /// The addresses that have given no report, each with the error. One of an etcd is not among them.
    pub(super) silent: Vec<(String, String)>,
}

/// Asks each endpoint, and then the members that are missing in the reports, at their client URLs.
///
/// # Errors
/// No endpoint has given a report.
pub(super) async fn ask(settings: &Settings, for_support: bool) -> Result<Opinions, Failure> {
    let ask_at = async |endpoint: &String| {
        let client = settings.client_of(vec![endpoint.clone()], None).await?;
        fetch(settings, &client, endpoint, for_support).await
    };
    let (named, mut opinions) = (&settings.options.endpoints, Opinions::default());
    let mut failures = Vec::new();
    for (endpoint, answer) in named.iter().zip(join_all(named.iter().map(&ask_at)).await) {
        failures.extend(opinions.add(endpoint, answer));
    }
    if opinions.views.is_empty() {
        let texts: Vec<_> = failures.into_iter().map(|failure| failure.text).collect();
        return Err(Failure::error(match texts.is_empty() {
            true => "there is no endpoint".to_owned(),
            false => texts.join("; "),
        }));
    }
    let further = second_opinions(&opinions.views, named, settings.options.login.is_some());
    let asked = further.iter().map(|url| tokio::time::timeout(SECOND_OPINION_TIME, ask_at(url)));
    for (url, answer) in further.iter().zip(join_all(asked).await) {
        opinions.add(url, answer.unwrap_or_else(|late| Err(Failure::error(late))));
    }
    Ok(opinions)
}

impl Opinions {
    fn add(&mut self, address: &str, answer: Result<Report, Failure>) -> Option<Failure> {
        let failure = answer.map(|view| self.views.push(view)).err()?;
        if !failure.text.ends_with(NOT_KELSON) {
            self.silent.push((address.to_owned(), failure.text.clone()));
        }
        Some(failure)
    }
}

/// Where to ask, too. Anybody may listen at the address of a silent member, so a login goes only to an
/// address that the user has named, or that shows a certificate.
fn second_opinions(views: &[Report], named: &[String], has_login: bool) -> BTreeSet<String> {
    let is_silent = |member: &&Member| member.state.is_none() && member.etcd_version.is_empty();
    let is_whole = |view: &Report| !view.members.iter().any(|member| is_silent(&member));
    if views.iter().any(is_whole) {
        return BTreeSet::new();
    }
    let silent = views[0].members.iter().filter(is_silent);
    let silent = silent.filter(|member| views.iter().all(|view| view.served_by != member.name));
    let urls = silent.flat_map(|member| &member.client_urls);
    let is_new = |url: &&String| !named.iter().any(|endpoint| is_same(url, endpoint));
    urls.filter(is_new).filter(|url| !has_login || url.starts_with("https://")).cloned().collect()
}

/// Whether an endpoint is this URL, with or without its scheme.
pub(super) fn is_same(url: &str, endpoint: &str) -> bool {
    url == endpoint || url.split_once("://").is_some_and(|(_, address)| address == endpoint)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_not_sent_to_a_plain_address_that_nobody_has_named() {
        let client_urls = ["http://silent:1", "https://silent:2", "http://named:3"];
        let client_urls = client_urls.map(str::to_owned).into();
        let member = Member { name: "a".to_owned(), client_urls, ..Member::default() };
        let mut views = [Report { members: vec![member], ..Report::default() }];
        let asked = |views: &[Report], has_login| {
            Vec::from_iter(second_opinions(views, &["named:3".to_owned()], has_login))
        };
        assert_eq!(asked(&views, false), ["http://silent:1", "https://silent:2"]);
        assert_eq!(asked(&views, true), ["https://silent:2"]);
        views[0].members[0].state = Some(Default::default());
        assert!(asked(&views, false).is_empty());
    }
}
