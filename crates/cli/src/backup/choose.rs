//! Chooses a backup. If it is not clear which one is meant, or if that one cannot be used, the answer
//! is an error: an older one is taken only if the user asks for it.

use std::collections::BTreeSet;

use kelson_backup::{Found, Record, UtcTime};

/// What the user asked for.
#[derive(Clone, Debug, Default)]
pub(super) struct Wish {
    /// Not after this revision.
    pub(super) revision: Option<i64>,
    /// Not after this time.
    pub(super) time: Option<UtcTime>,
    /// Id of the cluster.
    pub(super) cluster: Option<String>,
}

/// Returns all backups that fit the wish. They are of one cluster.
pub(super) fn fitting<'a>(all: &'a [Found], wish: &Wish) -> Result<Vec<&'a Found>, String> {
    let fits = |backup: &&Found| {
        let cluster = backup.record.as_ref().map(|record| &record.cluster_id);
        !backup.is_unfinished()
            && wish.revision.is_none_or(|revision| backup.revision <= revision)
            && wish.time.is_none_or(|time| backup.time <= time)
            && (wish.cluster.is_none() || cluster.is_none() || wish.cluster.as_ref() == cluster)
    };
    let fitting: Vec<&Found> = all.iter().filter(fits).collect();
    let records = fitting.iter().filter_map(|backup| backup.record.as_ref());
    let clusters: BTreeSet<&str> = records.map(|record| record.cluster_id.as_str()).collect();
    if clusters.len() > 1 {
        let clusters: Vec<&str> = clusters.into_iter().collect();
        let clusters = clusters.join(", ");
        return Err(format!(
            "there are backups of several clusters: choose with --cluster: {clusters}"
        ));
    }
    Ok(fitting)
}

/// Returns the last backup that fits the wish.
pub(super) fn choose<'a>(all: &'a [Found], wish: &Wish) -> Result<(&'a Found, &'a Record), String> {
    let fitting = fitting(all, wish)?;
    let latest = fitting.iter().max_by_key(|backup| (backup.time, backup.revision));
    let highest = fitting.iter().max_by_key(|backup| (backup.revision, backup.time));
    let (Some(latest), Some(highest)) = (latest, highest) else {
        return Err("there is no such backup: `kelson backup list` shows all".to_owned());
    };
    if wish.revision.is_none() && wish.time.is_none() && latest.path != highest.path {
        return Err(format!(
            "the latest backup has revision {}, but that of {} has the higher revision {}: choose \
             with --time or --revision",
            latest.revision, highest.time, highest.revision
        ));
    }
    let chosen = if wish.time.is_some() { latest } else { highest };
    match (&chosen.record, &chosen.problem) {
        (Some(record), None) => Ok((chosen, record)),
        (_, problem) => Err(format!(
            "{} cannot be used: {}; choose an older one with --time or --revision",
            chosen.path.display(),
            problem.as_deref().unwrap_or("it has no record")
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn time(day: u32) -> UtcTime {
        UtcTime::parse(&format!("2026-12-{day:02}")).expect("a time")
    }

    fn found(day: u32, revision: i64, cluster: &str) -> Found {
        let record = Record {
            time: time(day),
            revision,
            compact_revision: -1,
            hash_kv: 0,
            size: 1,
            sha256: String::new(),
            snapshot_size: 1,
            verified: true,
            cluster_id: cluster.to_owned(),
            data_dirs: Vec::new(),
            chain: None,
        };
        let path = format!("{day}-{revision}").into();
        Found { time: time(day), revision, path, record: Some(record), problem: None }
    }

    fn chosen(all: &[Found], wish: &Wish) -> Result<i64, String> {
        choose(all, wish).map(|(found, _)| found.revision)
    }

    #[test]
    fn the_last_backup_not_after_the_wish_is_chosen() {
        let all = [found(1, 10, "a"), found(2, 20, "a"), found(3, 30, "a")];
        let wish = |revision, time| Wish { revision, time, cluster: None };
        assert_eq!(chosen(&all, &Wish::default()), Ok(30));
        assert_eq!(chosen(&all, &wish(Some(29), None)), Ok(20));
        assert_eq!(chosen(&all, &wish(Some(20), None)), Ok(20));
        assert_eq!(chosen(&all, &wish(None, Some(time(1)))), Ok(10));
        let none = chosen(&all, &wish(Some(9), None)).expect_err("none is so old");
        assert!(none.contains("no such backup"), "{none}");
    }

    #[test]
    fn in_doubt_the_user_decides() {
        // A cluster was restored with its old revisions.
        let all = [found(1, 10, "a"), found(2, 20, "a"), found(3, 15, "a")];
        let doubt = chosen(&all, &Wish::default()).expect_err("two could be meant");
        assert!(doubt.contains("--time or --revision"), "{doubt}");
        let wish = |revision, time| Wish { revision, time, cluster: None };
        assert_eq!(chosen(&all, &wish(None, Some(time(3)))), Ok(15));
        assert_eq!(chosen(&all, &wish(Some(100), None)), Ok(20));
        for one in &all {
            assert_eq!(chosen(&all, &wish(Some(one.revision), Some(one.time))), Ok(one.revision));
        }

        let all = [found(1, 10, "a"), found(2, 20, "b")];
        let doubt = chosen(&all, &Wish::default()).expect_err("two clusters");
        assert!(doubt.contains("--cluster: a, b"), "{doubt}");
        assert_eq!(chosen(&all, &Wish { cluster: Some("a".into()), ..Wish::default() }), Ok(10));
    }

    #[test]
    fn no_older_backup_stands_in_for_a_damaged_one() {
        let mut all = [found(1, 10, "a"), found(2, 20, "a")];
        all[1].problem = Some("it is short".to_owned());
        let refused = chosen(&all, &Wish::default()).expect_err("it is damaged");
        assert!(refused.contains("2-20 cannot be used: it is short"), "{refused}");
        assert_eq!(chosen(&all, &Wish { revision: Some(19), ..Wish::default() }), Ok(10));
        all[1].record = None;
        assert!(chosen(&all, &Wish { cluster: Some("a".into()), ..Wish::default() }).is_err());
    }
}
