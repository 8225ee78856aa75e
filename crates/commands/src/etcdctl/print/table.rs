//! `-w table`: lists of members and endpoints as tables with borders. The simple format prints the
//! same rows with commas.

use super::Answer;
use crate::common::print::human;

/// Returns `None` if etcdctl prints no table of this answer.
pub(super) fn text(answer: &Answer<'_>) -> Option<String> {
    let (titles, rows) = rows(answer)?;
    let titles: Vec<String> = titles.iter().map(|title| title.replace('_', " ")).collect();
    let titles: Vec<&str> = titles.iter().map(String::as_str).collect();
    Some(crate::common::print::table(&titles, &rows))
}

/// Titles and rows.
pub(super) type Rows = (Vec<&'static str>, Vec<Vec<String>>);

/// Returns `None` if the answer is no list.
pub(super) fn rows(answer: &Answer<'_>) -> Option<Rows> {
    Some(match answer {
        Answer::Members(response) => {
            let titles = vec!["ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner"];
            let row = |member: &kelson_api::etcdserverpb::Member| {
                let status = if member.name.is_empty() { "unstarted" } else { "started" };
                vec![
                    format!("{:x}", member.id),
                    status.to_owned(),
                    member.name.clone(),
                    member.peer_ur_ls.join(","),
                    member.client_ur_ls.join(","),
                    member.is_learner.to_string(),
                ]
            };
            (titles, response.members.iter().map(row).collect())
        }
        Answer::Health(endpoints) => {
            let row = |found: &super::EndpointHealth| {
                let health = found.is_healthy.to_string();
                vec![found.endpoint.clone(), health, found.took.clone(), found.error.clone()]
            };
            (vec!["endpoint", "health", "took", "error"], endpoints.iter().map(row).collect())
        }
        Answer::Status(endpoints) => status_rows(endpoints),
        Answer::Hashes(endpoints) => {
            let rows = endpoints.iter().map(|(endpoint, response)| {
                vec![
                    endpoint.clone(),
                    response.hash.to_string(),
                    response.hash_revision.to_string(),
                ]
            });
            (vec!["endpoint", "hash", "hash_revision"], rows.collect())
        }
        _ => return None,
    })
}

fn status_rows(endpoints: &[(String, kelson_api::etcdserverpb::StatusResponse)]) -> Rows {
    let titles = vec![
        "endpoint",
        "ID",
        "version",
        "storage version",
        "db size",
        "in use",
        "percentage not in use",
        "quota",
        "is leader",
        "is learner",
        "raft term",
        "raft index",
        "raft applied index",
        "errors",
        "downgrade target version",
        "downgrade enabled",
    ];
    let size = |bytes: i64| human(bytes.unsigned_abs());
    let rows = endpoints.iter().map(|(endpoint, status)| {
        let member = status.header.as_ref().map_or(0, |header| header.member_id);
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        let used = (status.db_size_in_use * 100).checked_div(status.db_size).unwrap_or(100);
        vec![
            endpoint.clone(),
            format!("{member:x}"),
            status.version.clone(),
            status.storage_version.clone(),
            size(status.db_size),
            size(status.db_size_in_use),
            format!("{}%", 100 - used),
            size(status.db_size_quota),
            (status.leader == member).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
            downgrade.target_version,
            downgrade.enabled.to_string(),
        ]
    });
    (titles, rows.collect())
}
