//! `kelson readdress`: writes the new peer URLs of all members into the files of a stopped member.

use std::collections::BTreeMap;
use std::path::Path;

use kelson_api::etcdserverpb::Member;
use kelson_config::parse_members;

use super::args::Flags;
use super::inspect::{name, read, unreadable};
use crate::common::failure::Failure;

pub(super) fn readdress(flags: Flags<'_>) -> Result<(), Failure> {
    let dir = flags.text("data-dir");
    let data_dir = Path::new(&dir);
    crate::etcdutl::refuse_other_owner(data_dir).map_err(Failure::error)?;
    let given = parse(&flags.texts("addresses")).map_err(Failure::error)?;
    let survey = read(&dir).map_err(|error| unreadable(&dir, &error))?;
    if survey.identity.is_none() || survey.last.is_none() || survey.members.is_empty() {
        return Err(Failure::error(format!(
            "cannot read the member list in {dir}; `kelson check --data-dir {dir}` shows the cause"
        )));
    }
    let members = moved(survey.members.clone(), given).map_err(Failure::error)?;
    let urls = members.iter().map(|member| (member.id, member.peer_ur_ls.clone()));
    if !flags.is_on("dry-run") {
        let urls: BTreeMap<_, _> = urls.collect();
        kelson_member::readdress(data_dir, &survey, urls).map_err(Failure::error)?;
    }
    for (member, before) in members.iter().zip(&survey.members) {
        let name = name(member);
        let urls = member.peer_ur_ls.join(",");
        let note = if member.peer_ur_ls == before.peer_ur_ls { " (as before)" } else { "" };
        println!("{name}={urls}{note}");
    }
    eprintln!(
        "Run the same command on every other member before you start any of them. Each member \
         needs its new address in --listen-peer-urls and --initial-advertise-peer-urls."
    );
    Ok(())
}

/// Parses words like `m1=http://a:1,http://b:1`. A word may also have several members, as
/// `--initial-cluster` does.
fn parse(words: &[String]) -> Result<Vec<(String, Vec<String>)>, String> {
    let mut list = Vec::new();
    for word in words {
        let mut name = "";
        for part in word.split(',') {
            let url = match part.split_once('=') {
                Some((next, url)) if !next.contains("://") => {
                    name = next;
                    url
                }
                _ => part,
            };
            if name.is_empty() {
                return Err(format!("{word}: expected NAME=URL, as in m1=http://10.0.1.1:2380"));
            }
            list.push(format!("{name}={url}"));
        }
    }
    parse_members(&list.join(",")).map_err(|error| error.to_string())
}

/// The members with their new peer URLs. They are found by name, or by id if they have none.
fn moved(
    mut members: Vec<Member>,
    given: Vec<(String, Vec<String>)>,
) -> Result<Vec<Member>, String> {
    for (known_as, urls) in given {
        let names: Vec<String> = members.iter().map(name).collect();
        let mut found = members.iter_mut().zip(&names).filter(|(_, name)| **name == known_as);
        match (found.next(), found.next()) {
            (Some((member, _)), None) => member.peer_ur_ls = urls,
            (None, _) => {
                return Err(format!(
                    "no member is named {known_as}: there are {}",
                    names.join(", ")
                ));
            }
            _ => {
                return Err(format!(
                    "several members are named {known_as}: start them with other names"
                ));
            }
        }
    }
    for (at, member) in members.iter().enumerate() {
        let shares =
            |other: &&Member| other.peer_ur_ls.iter().any(|url| member.peer_ur_ls.contains(url));
        if let Some(other) = members[at + 1..].iter().find(shares) {
            return Err(format!(
                "{} and {} would have the same peer URL: give the new peer URLs of both members",
                name(member),
                name(other)
            ));
        }
    }
    Ok(members)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members() -> Vec<Member> {
        let member = |id: u64, name: &str| Member {
            id,
            name: name.to_owned(),
            peer_ur_ls: vec![format!("http://10.0.0.{id}:2380")],
            ..Member::default()
        };
        vec![member(1, "m1"), member(2, "m2"), member(0xab, "")]
    }

    fn result(line: &str) -> Result<Vec<String>, String> {
        let words: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let members = moved(members(), parse(&words)?)?;
        Ok(members.iter().map(|member| member.peer_ur_ls.join(",")).collect())
    }

    #[test]
    fn members_are_found_by_name_or_id() {
        let both =
            ["http://10.0.1.1:2380,http://10.0.2.1:2380", "http://10.0.0.2:2380", "http://x:1"];
        let urls = result("m1=http://10.0.1.1:2380,http://10.0.2.1:2380 ab=http://x:1");
        assert_eq!(urls.expect("it is understood"), both);
        // They may exchange their addresses.
        let exchanged = ["http://10.0.0.2:2380", "http://10.0.0.1:2380", "http://10.0.0.171:2380"];
        let urls = result("m1=http://10.0.0.2:2380,m2=http://10.0.0.1:2380");
        assert_eq!(urls.expect("it is understood"), exchanged);
    }

    #[test]
    fn what_cannot_be_meant_is_refused() {
        for (line, reason) in [
            ("http://x:1", "expected NAME=URL"),
            ("m1=x", "x"),
            ("m9=http://x:1", "no member is named m9: there are m1, m2, ab"),
            ("m1=http://10.0.0.2:2380", "m1 and m2 would have the same peer URL"),
        ] {
            let error = result(line).expect_err("refused");
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
