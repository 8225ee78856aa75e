//! Checks a member after a failed call: it must start without help and have everything that was
//! acknowledged, and nothing else. The check runs in its own process, because a member may end the
//! process.

use std::fs;
use std::path::Path;

use kelson_raft::NodeConfig;

use super::course::{ALONE, Home, Phase, complete};
use crate::promise::Promise;
use crate::recover::{Expected, RecoveryFlaw, compare, recover};
use crate::trace::Call;

/// Starts a member on the files that a phase left, and compares it with what was acknowledged.
pub(super) fn check(phase: Phase, home: &Home<'_>, expected: &Expected) -> Result<(), String> {
    let promise = promise(&home.marks())?;
    if phase == Phase::Restore {
        complete(home)?;
        return restored(&home.data(), expected, promise.told);
    }
    let found = recover(&home.data(), expected, RecoveryFlaw::None)?;
    promise.check(&found)
}

fn promise(marks: &Path) -> Result<Promise, String> {
    let text = fs::read_to_string(marks).map_err(|e| format!("{}: {e}", marks.display()))?;
    let mut promise = Promise::default();
    text.lines().try_for_each(|line| promise.see(&Call::Mark(line.to_owned())))?;
    Ok(promise)
}

/// Starts a whole member on a restored directory. It must have the data of the snapshot.
fn restored(data: &Path, expected: &Expected, last: u64) -> Result<(), String> {
    let runtime = tokio::runtime::Runtime::new().map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let urls = vec![ALONE.1.to_owned()];
        let config = NodeConfig {
            name: ALONE.0.to_owned(),
            initial_cluster: vec![(ALONE.0.to_owned(), urls.clone())],
            advertise_peer_urls: urls,
            ..NodeConfig::with_defaults(data)
        };
        let (node, reader, _) = kelson_member::start(config)
            .await
            .map_err(|error| format!("it does not start: {error}"))?;
        let same = compare(&reader, expected, last);
        node.shutdown().await;
        same
    })
}

/// Checks that the live state still exists and that no state was set aside as damaged. A later
/// start could hide such an error, because it rebuilds the state if the log is complete.
pub(super) fn check_files(data: &Path) -> Result<(), String> {
    let member = data.join("member");
    let names = |dir: &Path| {
        let entries = fs::read_dir(dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let names = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned());
        Ok::<Vec<String>, String>(names.collect())
    };
    if let Some(name) = names(&member)?.into_iter().find(|name| name.contains(".bad-")) {
        return Err(format!("a sound state was set aside as {name}"));
    }
    let state = member.join("state");
    let current = fs::read_to_string(state.join("CURRENT"))
        .map_err(|error| format!("the name of the live state is gone: {error}"))?;
    let live = current.lines().nth(1).unwrap_or_default();
    if !names(&state)?.iter().any(|name| name == live) {
        return Err(format!("the live state {live} was deleted"));
    }
    Ok(())
}
