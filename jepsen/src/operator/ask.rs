//! Questions to the members, which change nothing.

use std::net::SocketAddrV4;
use std::time::Duration;

use futures::FutureExt;
use kelson_api::etcdserverpb as pb;
use kelson_fabric::address;
use kelson_testkit::http::http_get_at;
use tonic::Status;

use super::site::{Binary, Row, Site};
use crate::client::{Client, list};
use crate::dial::CLIENT_PORT;
use crate::history::Row as Key;

const ANSWER_TIME: Duration = Duration::from_secs(3);
const HASH_TIME: Duration = Duration::from_secs(60);

impl Site {
    fn ask<T>(
        &self,
        machine: usize,
        limit: Duration,
        call: impl AsyncFnOnce(Client) -> Result<T, Status>,
    ) -> Result<T, String> {
        let answer = self.runtime.block_on(async { call(Client::new(machine, limit)).await });
        answer.map_err(|status| format!("m{machine}: {}", status.message()))
    }

    /// The current list of members, from the first member that answers.
    pub(super) fn list(&self) -> Result<Vec<Row>, String> {
        // Reading the roster of the former cluster into a new one would confuse it.
        let era = self.era.load(std::sync::atomic::Ordering::SeqCst);
        let removed = self.removed.lock().clone();
        let ask =
            |machine| async move { Client::new(machine, ANSWER_TIME).member_list().await }.boxed();
        let asked: Vec<_> = self.wanted().into_iter().map(ask).collect();
        if asked.is_empty() {
            return Err("no member runs".to_owned());
        }
        let answer = self.runtime.block_on(futures::future::select_ok(asked));
        let (members, _) = answer.map_err(|status| status.message().to_owned())?;
        let row = |member: &pb::Member| {
            let url = member.peer_ur_ls.concat();
            let address: SocketAddrV4 = url["http://".len()..].parse().expect("one peer URL");
            let machine = usize::from(address.ip().octets()[3]) - 1;
            let id = member.id;
            let is_learner = member.is_learner;
            Row { id, machine, url, is_learner, has_name: !member.client_ur_ls.is_empty() }
        };
        let mut rows: Vec<Row> = members.iter().map(row).collect();
        rows.sort_by_key(|row| row.machine);
        let mut roster = self.roster.lock();
        if era != self.era.load(std::sync::atomic::Ordering::SeqCst) {
            return Err("the cluster was replaced".to_owned());
        }
        for row in &rows {
            self.set(row.machine, |it| it.is_joining &= !row.has_name);
            if removed.contains(&row.id) {
                self.violate(format!("the removed member {:x} is listed again", row.id));
            }
        }
        roster.clone_from(&rows);
        Ok(rows)
    }

    /// The current row of a machine, if it has one.
    pub(super) fn row(&self, machine: usize) -> Result<Option<Row>, String> {
        Ok(self.list()?.into_iter().find(|row| row.machine == machine))
    }

    /// The members of the last list that have started, and that nobody has removed or damaged.
    pub(super) fn settled(&self) -> Vec<Row> {
        let mut rows = self.roster.lock().clone();
        rows.retain(|row| {
            let state = self.state(row.machine);
            row.has_name && state.is_wanted && !state.is_leaving && !state.is_damaged
        });
        rows
    }

    pub(super) fn voters(&self) -> Vec<usize> {
        self.settled().iter().filter(|row| !row.is_learner).map(|row| row.machine).collect()
    }

    pub(super) fn is_etcd(&self, machine: usize) -> bool {
        self.state(machine).binary == Binary::Etcd
    }

    pub(super) fn etcd_voters(&self) -> usize {
        self.voters().into_iter().filter(|machine| self.is_etcd(*machine)).count()
    }

    pub(super) fn has_etcd(&self) -> bool {
        self.wanted().into_iter().any(|machine| self.is_etcd(machine))
    }

    pub(super) fn status(&self, machine: usize) -> Result<pb::StatusResponse, String> {
        self.ask(machine, ANSWER_TIME, async |client| client.status().await)
    }

    /// The revision that a member has applied.
    pub(super) fn revision(&self, machine: usize) -> Result<i64, String> {
        Ok(self.status(machine)?.header.unwrap_or_default().revision)
    }

    pub(super) fn leads(&self, machine: usize) -> bool {
        let status = self.status(machine);
        status.is_ok_and(|it| it.header.is_some_and(|header| header.member_id == it.leader))
    }

    pub(super) fn hash(&self, machine: usize, revision: i64) -> Result<u32, String> {
        self.ask(machine, HASH_TIME, async |client| Ok(client.hash_kv(revision).await?.hash))
    }

    /// All keys of a member at a revision. A learner tells them too, but no hash.
    pub(super) fn keys(&self, machine: usize, revision: i64) -> Result<Vec<Key>, String> {
        // The keys of the ledger begin with this letter.
        let all = pb::RangeRequest { revision, ..list("w", true) };
        self.ask(machine, HASH_TIME, async |client| Ok(client.range(all).await?.rows))
    }

    /// Succeeds if a voter is healthy, or a learner has a leader.
    pub(super) fn healthy(&self, machine: usize) -> Result<(), String> {
        if self.roster.lock().iter().any(|row| row.machine == machine && row.is_learner) {
            let has_leader = self.status(machine)?.leader != 0;
            return if has_leader { Ok(()) } else { Err(format!("m{machine} has no leader")) };
        }
        match http_get_at((address(machine), CLIENT_PORT).into(), "/health") {
            Some((200, _)) => Ok(()),
            Some((_, body)) => Err(format!("m{machine} is not healthy: {}", body.trim())),
            None => Err(format!("m{machine} does not answer")),
        }
    }
}
