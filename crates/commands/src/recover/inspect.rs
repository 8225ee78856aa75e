//! Reads the state of stopped members from their files, and checks which other members respond.

use std::collections::BTreeSet;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;

use futures::future::join_all;
use kelson_api::etcdserverpb::Member;
use kelson_config::{Config, TlsSettings};
use kelson_member::{PeerAnswer, Survey, ask_member, survey};
use kelson_net::dial::Dialer;
use kelson_raft::PeerIo;
use kelson_report::text::quoted;
use kelson_storage::OpenError;
use serde_json::{Value, json};
use tokio::runtime::Runtime;

use super::args::Flags;
use crate::common::failure::Failure;
use crate::common::print::table;
use crate::common::progress::report_io;

/// The given members, and the answers of all others.
pub(super) struct Inspection {
    pub(super) found: Vec<Found>,
    pub(super) others: Vec<(Member, PeerAnswer)>,
}

/// A stopped member.
pub(super) struct Found {
    pub(super) dir: String,
    pub(super) survey: Survey,
}

impl Found {
    pub(super) fn id(&self) -> u64 {
        self.survey.identity.map_or(0, |identity| identity.member_id)
    }

    /// Its name, or its id if it never had one.
    pub(super) fn name(&self) -> String {
        self.survey.own().map_or_else(|| format!("{:x}", self.id()), name)
    }
}

/// The name of a member, or its id if it never had one.
pub(super) fn name(member: &Member) -> String {
    if member.name.is_empty() { format!("{:x}", member.id) } else { member.name.clone() }
}

/// Reads the files of a stopped member.
pub(super) fn read(dir: &str) -> Result<Survey, OpenError> {
    report_io(|| survey(Path::new(dir)))
}

/// Says why a directory cannot be read, and who uses it.
pub(super) fn unreadable(dir: &str, error: &OpenError) -> Failure {
    let user = match error {
        OpenError::Locked { .. } => user_of(&Path::new(dir).join("member/lock")),
        _ => None,
    };
    Failure::error(match (error, user) {
        (OpenError::Locked { .. }, Some((pid, name))) => {
            format!("{error}: stop the member first; it is process {pid} ({name})")
        }
        (OpenError::Locked { .. }, None) => format!("{error}: stop the member first"),
        // Without a majority, a start would not finish the takeover.
        (OpenError::ForeignData { path }, _) => format!(
            "{0} holds data of etcd. To make this member the survivor, start Kelson or etcd there \
             once with --force-new-cluster. To add this member to a survivor's cluster, move {0} \
             away, and use --rejoin with --peer-urls",
            path.display()
        ),
        _ => error.to_string(),
    })
}

/// Id and name of the process that has locked a file, if the system tells.
fn user_of(lock: &Path) -> Option<(String, String)> {
    let inode = std::fs::metadata(lock).ok()?.ino().to_string();
    let locks = std::fs::read_to_string("/proc/locks").ok()?;
    let pid = locks.lines().find_map(|line| {
        // As in `1: FLOCK  ADVISORY  WRITE 812 08:01:393230 0 EOF`.
        let words: Vec<&str> = line.split_whitespace().collect();
        let is_it = *words.get(1)? == "FLOCK" && words.get(5)?.rsplit(':').next()? == inode;
        is_it.then(|| words[4].to_owned())
    })?;
    let name = std::fs::read_to_string(format!("/proc/{pid}/comm")).ok()?;
    Some((pid, name.trim().to_owned()))
}

impl Inspection {
    pub(super) fn at(
        flags: Flags<'_>,
        dirs: &[String],
        runtime: &Runtime,
    ) -> Result<Inspection, Failure> {
        let mut found: Vec<Found> = Vec::new();
        for dir in dirs {
            let survey = read(dir).map_err(|error| unreadable(dir, &error))?;
            if let (Some(own), Some((first, known))) = (
                survey.identity,
                found.iter().find_map(|found| Some((&found.dir, found.survey.identity?))),
            ) && own.cluster_id != known.cluster_id
            {
                return Err(Failure::error(format!(
                    "{dir} belongs to cluster {:x}, {first} to {:x}: all data directories must \
                     belong to one cluster",
                    own.cluster_id, known.cluster_id
                )));
            }
            found.push(Found { dir: dir.clone(), survey });
        }
        let mut inspection = Inspection { found, others: Vec::new() };
        if let Some(newest) = inspection.newest() {
            let cluster_id = newest.survey.identity.map_or(0, |identity| identity.cluster_id);
            let given: BTreeSet<u64> = inspection.found.iter().map(Found::id).collect();
            let members = newest.survey.members.iter();
            let others: Vec<Member> =
                members.filter(|member| !given.contains(&member.id)).cloned().collect();
            let connect = connector(flags)?;
            let asked = others.iter().map(|member| ask_member(member, cluster_id, &connect));
            let answers = runtime.block_on(join_all(asked));
            inspection.others = others.into_iter().zip(answers).collect();
        }
        Ok(inspection)
    }

    /// The most advanced member: the one that Raft would elect.
    pub(super) fn newest(&self) -> Option<&Found> {
        let sound = self.found.iter().filter(|found| found.survey.last.is_some());
        // Of several, the first one.
        sound.rev().max_by_key(|found| found.survey.last)
    }

    /// The members that can take part in an election: those that are given and not damaged, and
    /// those that may run.
    pub(super) fn available(&self) -> BTreeSet<u64> {
        let given = self.found.iter().filter(|found| found.survey.problems.is_empty());
        let others = self.others.iter();
        let running = others.filter(|(_, answer)| !matches!(answer, PeerAnswer::Silent(_)));
        given.map(Found::id).chain(running.map(|(member, _)| member.id)).collect()
    }

    pub(super) fn text(&self) -> String {
        let titles = [
            "data directory",
            "name",
            "id",
            "cluster",
            "term",
            "last entry",
            "applied",
            "revision",
            "files",
        ];
        let mut text = table(&titles, &self.found.iter().map(row).collect::<Vec<_>>());
        let Some(newest) = self.newest() else {
            return text + &self.problems() + "No log can be read: restore a backup.\n";
        };
        let titles = ["name", "id", "peer URLs", "votes", "answer"];
        text += &table(&titles, &self.member_rows(newest));
        text += &self.problems();
        for (member, answer) in &self.others {
            if let PeerAnswer::Unclear(reason) | PeerAnswer::Silent(reason) = answer {
                text += &format!("{}: {reason}\n", name(member));
            }
        }
        text += &self.choice(newest);
        text + &self.advice(newest)
    }

    fn member_rows(&self, newest: &Found) -> Vec<Vec<String>> {
        let answer = |id| {
            let other = self.others.iter().find(|(member, _)| member.id == id);
            match other.map(|(_, answer)| answer) {
                None => "stopped, see above",
                Some(PeerAnswer::Runs(_)) => "runs",
                Some(PeerAnswer::Unclear(_)) => "unclear",
                Some(PeerAnswer::Silent(_)) => "none",
            }
        };
        let row = |member: &Member| {
            let votes = if member.is_learner { "no" } else { "yes" };
            let id = format!("{:x}", member.id);
            vec![
                name(member),
                id,
                member.peer_ur_ls.join(","),
                votes.into(),
                answer(member.id).into(),
            ]
        };
        newest.survey.members.iter().map(row).collect()
    }

    fn problems(&self) -> String {
        let all = self.found.iter().flat_map(|found| &found.survey.problems);
        all.map(|problem| format!("damaged: {problem}\n")).collect()
    }

    /// Which member is the most advanced, and what the choice of another one would lose.
    fn choice(&self, newest: &Found) -> String {
        if newest.survey.is_alone() {
            return String::new();
        }
        if self.found.len() < 2 {
            return "Compare the term and the last entry with those of the other members. The \
                member with the highest term is the most advanced. If the terms are equal, the \
                highest last entry decides.\n"
                .to_owned();
        }
        let mut text = format!("The most advanced member is {}, {}.\n", newest.name(), newest.dir);
        for found in self.found.iter().filter(|found| found.dir != newest.dir) {
            let name = found.name();
            let dir = &found.dir;
            text += &match (found.survey.last, found.survey.lacks(&newest.survey)) {
                (None, _) => {
                    format!("{name}, {dir}, cannot be the survivor: its log is damaged.\n")
                }
                (_, 0) => format!("{name}, {dir}, has the same log.\n"),
                (_, lost) => format!("{name}, {dir}, would lose the last {lost} log entries.\n"),
            };
        }
        text
    }

    fn advice(&self, newest: &Found) -> String {
        let dir = quoted(&newest.dir);
        if newest.survey.unfit_to_survive.is_some() {
            return "This member cannot be the survivor in its current state: follow the advice \
                about its damage.\n"
                .to_owned();
        }
        if newest.survey.is_alone() {
            return "It is the only member of its cluster: start it with its usual flags.\n"
                .to_owned();
        }
        if newest.survey.is_quorum(&self.available()) {
            return self.ways_to_quorum();
        }
        format!(
            "There is no majority. If the other members are lost for good, make the most advanced \
             member the survivor:\n kelson recover --data-dir {dir} --survivor\n"
        )
    }

    /// What to do while a majority can still be had.
    pub(super) fn ways_to_quorum(&self) -> String {
        // Of several copies of a member, only the most advanced one may start.
        let is_best = |found: &&Found| {
            let copies = self.found.iter().filter(|other| other.id() == found.id());
            copies
                .rev()
                .max_by_key(|copy| copy.survey.last)
                .is_some_and(|best| best.dir == found.dir)
        };
        let dirs: Vec<&str> = self.found.iter().filter(is_best).map(|found| &*found.dir).collect();
        let running =
            self.others.iter().filter(|(_, answer)| !matches!(answer, PeerAnswer::Silent(_)));
        let running: Vec<String> = running.map(|(member, _)| name(member)).collect();
        let with = match running.is_empty() {
            true => "together they form".to_owned(),
            false => format!("with {} still responding, that forms", running.join(" and ")),
        };
        format!(
            "A quorum is still possible without losing data: start {} as usual; {with} a \
             majority.\n",
            dirs.join(" and ")
        )
    }

    pub(super) fn json(&self) -> String {
        let newest = self.newest();
        let hex = |id: u64| format!("{id:x}");
        let members = |members: &[Member]| -> Value {
            let row = |member: &Member| {
                json!({ "id": hex(member.id), "name": member.name, "peerURLs": member.peer_ur_ls,
                        "clientURLs": member.client_ur_ls, "isLearner": member.is_learner })
            };
            members.iter().map(row).collect()
        };
        let found = self.found.iter().map(|Found { dir, survey }| {
            json!({
                "dataDir": dir,
                "name": survey.own().map(|own| own.name.clone()),
                "id": survey.identity.map(|identity| hex(identity.member_id)),
                "cluster": survey.identity.map(|identity| hex(identity.cluster_id)),
                "term": survey.last.map(|last| last.term),
                "lastEntry": survey.last.map(|last| last.index),
                "appliedEntry": survey.applied.map(|(applied, _)| applied.index),
                "revision": survey.applied.map(|(_, revision)| revision),
                "lacks": newest.map(|newest| survey.lacks(&newest.survey)),
                "problems": survey.problems,
                "members": members(&survey.members),
            })
        });
        let others = self.others.iter().map(|(member, answer)| {
            let (answer, reason) = match answer {
                PeerAnswer::Runs(_) => ("runs", ""),
                PeerAnswer::Unclear(reason) => ("unclear", reason.as_str()),
                PeerAnswer::Silent(reason) => ("none", reason.as_str()),
            };
            json!({ "id": hex(member.id), "name": member.name, "answer": answer, "reason": reason })
        });
        let is_quorum = newest.is_some_and(|newest| newest.survey.is_quorum(&self.available()));
        let all = json!({
            "found": found.collect::<Value>(),
            "others": others.collect::<Value>(),
            "mostAdvanced": newest.map(|newest| &newest.dir),
            "majorityAvailable": is_quorum,
        });
        format!("{all}\n")
    }
}

fn row(found: &Found) -> Vec<String> {
    let survey = &found.survey;
    let text = |number: Option<u64>| number.map_or_else(|| "?".to_owned(), |n| n.to_string());
    let revision =
        survey.applied.map_or_else(|| "?".to_owned(), |(_, revision)| revision.to_string());
    let files = if survey.problems.is_empty() { "sound" } else { "damaged" };
    vec![
        found.dir.clone(),
        found.name(),
        format!("{:x}", found.id()),
        survey
            .identity
            .map_or_else(|| "?".to_owned(), |identity| format!("{:x}", identity.cluster_id)),
        text(survey.last.map(|last| last.term)),
        text(survey.last.map(|last| last.index)),
        text(survey.applied.map(|(applied, _)| applied.index)),
        revision,
        files.to_owned(),
    ]
}

/// Opens connections to peer URLs, with the certificates of the flags.
fn connector(flags: Flags<'_>) -> Result<kelson_raft::PeerConnector, Failure> {
    let tls = TlsSettings {
        cert_file: flags.text("peer-cert-file"),
        key_file: flags.text("peer-key-file"),
        trusted_ca_file: flags.text("peer-trusted-ca-file"),
        ..TlsSettings::default()
    };
    let dialer = Dialer::new(&Config::default(), &tls).map_err(Failure::error)?;
    Ok(Arc::new(move |url| {
        let dialer = dialer.clone();
        Box::pin(async move { Ok(Box::new(dialer.open(&url).await?) as Box<dyn PeerIo>) })
    }))
}
