//! Checks the network requirements that Kelson has and etcd does not: HTTP/2 to each peer URL, and
//! round trips well below the election timeout. The requests are sent from the address that Kelson
//! will use.

use std::sync::Arc;

use futures::future::join_all;
use kelson_config::Config;
use kelson_net::dial::{Dialer, source_address};
use kelson_raft::{Http2Answer, PeerConnector, PeerIo, probe_http2};

use super::answers::Answers;
use super::cluster::Cluster;

const SUBJECT: &str = "network";
/// The longest round trip that leaves a leader time for writes, in fifths of the election timeout.
const ROUND_TRIP_FIFTHS: u32 = 4;
/// A round trip counts as too long if it is so in each of these tries.
const TRIES: usize = 3;

pub(super) async fn check(
    config: &Config,
    dialer: &Dialer,
    cluster: &Cluster,
    answers: &mut Answers,
) {
    let dialer = dialer.clone();
    let connect: PeerConnector = Arc::new(move |url| {
        let dialer = dialer.clone();
        Box::pin(async move { Ok(Box::new(dialer.open(&url).await?) as Box<dyn PeerIo>) })
    });
    let longest = config.election() * ROUND_TRIP_FIFTHS / 5;
    let probe = async |url: &str| {
        let mut probed = probe_http2(&connect, url).await;
        for _ in 1..TRIES {
            if !probed.as_ref().is_ok_and(|(_, round_trip)| *round_trip <= longest) {
                probed = probe_http2(&connect, url).await;
            }
        }
        probed
    };
    let urls = Vec::from_iter(cluster.reached.iter().flat_map(|(member, reached)| {
        member.urls().into_iter().map(move |url| (member, url == *reached, url))
    }));
    let probed = join_all(urls.iter().map(|(.., url)| probe(url))).await;
    let mut is_fine = !urls.is_empty();
    for ((member, is_reached, url), probed) in urls.into_iter().zip(probed) {
        let name = member.shown();
        let may_close = cluster.closes_http2(member) && url.starts_with("https:");
        let how = match probed {
            Ok((Http2Answer::Proxy(how), _)) => how,
            Ok((Http2Answer::Closed, _)) if !may_close => "it closes the connection".to_owned(),
            Ok((_, round_trip)) if round_trip > longest => {
                let millis = round_trip.as_millis();
                let fix = format!(
                    "Set --heartbeat-interval={millis} and --election-timeout={} on all members.",
                    10 * millis
                );
                answers.no(SUBJECT, format!("a round trip to {name} takes {millis} ms"), fix);
                is_fine = false;
                continue;
            }
            Ok(_) => continue,
            Err(error) if is_reached => error.to_string(),
            Err(error) => {
                answers.note(SUBJECT, format!("{name} is reachable, but not at {url}: {error}"));
                continue;
            }
        };
        let text = format!(
            "HTTP/2 does not pass to {name} at {url}, as behind a proxy for HTTP/1.1: {how}"
        );
        let fix = "Unlike etcd, Kelson needs HTTP/2 between its members. Let the proxy pass TCP, \
            or give the members peer URLs that bypass the proxy (`etcdctl member update`).";
        answers.no(SUBJECT, text, fix);
        is_fine = false;
    }
    if is_fine {
        let from =
            source_address(config).map(|source| format!(", from {source}")).unwrap_or_default();
        answers.yes(SUBJECT, format!("HTTP/2 passes to the members{from}"));
    }
}
