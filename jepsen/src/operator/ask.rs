//! Questions to the members, which change nothing.

use std::net::SocketAddrV4;
use std::time::Duration;

use futures::FutureExt;
use kelson_api::etcdserverpb as pb;
use kelson_api::mvccpb::KeyValue;
use kelson_testkit::http::http_get_at;
use pb::cluster_client::ClusterClient;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use tonic::transport::Channel;
use tonic::{Response, Status};

use crate::locks::lock;
use crate::site::{Binary, Row, Site};

const ANSWER_TIME: Duration = Duration::from_secs(3);
const HASH_TIME: Duration = Duration::from_secs(60);

async fn within<T>(
    limit: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, String> {
    match tokio::time::timeout(limit, call).await {
        Ok(answer) => answer.map(Response::into_inner).map_err(|it| it.message().to_owned()),
        Err(_) => Err("no answer".to_owned()),
    }
}

impl Site {
    fn channel(&self, machine: usize) -> Channel {
        let _entered = self.runtime.enter();
        Channel::from_shared(self.endpoint(machine)).expect("a URL").connect_lazy()
    }

    /// The current list of members, from the first member that answers.
    pub(crate) fn list(&self) -> Result<Vec<Row>, String> {
        // Reading the roster of the former cluster into a new one would confuse it.
        let era = self.era.load(std::sync::atomic::Ordering::SeqCst);
        let removed = lock(&self.removed).clone();
        let ask = |machine| {
            let mut client = ClusterClient::new(self.channel(machine));
            let request = pb::MemberListRequest { linearizable: true };
            async move { within(ANSWER_TIME, client.member_list(request)).await }.boxed()
        };
        let asked: Vec<_> = self.wanted().into_iter().map(ask).collect();
        if asked.is_empty() {
            return Err("no member runs".to_owned());
        }
        let (answer, _) = self.runtime.block_on(futures::future::select_ok(asked))?;
        let row = |member: &pb::Member| {
            let url = member.peer_ur_ls.concat();
            let address: SocketAddrV4 = url["http://".len()..].parse().expect("one peer URL");
            let machine = usize::from(address.ip().octets()[3]) - 1;
            let id = member.id;
            let is_learner = member.is_learner;
            Row { id, machine, url, is_learner, has_name: !member.client_ur_ls.is_empty() }
        };
        let mut rows: Vec<Row> = answer.members.iter().map(row).collect();
        rows.sort_by_key(|row| row.machine);
        let mut roster = lock(&self.roster);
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
    pub(crate) fn row(&self, machine: usize) -> Result<Option<Row>, String> {
        Ok(self.list()?.into_iter().find(|row| row.machine == machine))
    }

    /// The members of the last list that have started, and that nobody has removed or damaged.
    pub(crate) fn settled(&self) -> Vec<Row> {
        let mut rows = lock(&self.roster).clone();
        rows.retain(|row| {
            let state = self.state(row.machine);
            row.has_name && state.is_wanted && !state.is_leaving && !state.is_damaged
        });
        rows
    }

    pub(crate) fn voters(&self) -> Vec<usize> {
        self.settled().iter().filter(|row| !row.is_learner).map(|row| row.machine).collect()
    }

    pub(crate) fn is_etcd(&self, machine: usize) -> bool {
        self.state(machine).binary == Binary::Etcd
    }

    pub(crate) fn etcd_voters(&self) -> usize {
        self.voters().into_iter().filter(|machine| self.is_etcd(*machine)).count()
    }

    pub(crate) fn has_etcd(&self) -> bool {
        self.wanted().into_iter().any(|machine| self.is_etcd(machine))
    }

    pub(crate) fn status(&self, machine: usize) -> Result<pb::StatusResponse, String> {
        let mut client = MaintenanceClient::new(self.channel(machine));
        let asked = within(ANSWER_TIME, client.status(pb::StatusRequest {}));
        self.runtime.block_on(asked).map_err(|error| format!("m{machine}: {error}"))
    }

    /// The revision that a member has applied.
    pub(crate) fn revision(&self, machine: usize) -> Result<i64, String> {
        Ok(self.status(machine)?.header.unwrap_or_default().revision)
    }

    pub(crate) fn leads(&self, machine: usize) -> bool {
        let status = self.status(machine);
        status.is_ok_and(|it| it.header.is_some_and(|header| header.member_id == it.leader))
    }

    pub(crate) fn hash(&self, machine: usize, revision: i64) -> Result<u32, String> {
        let mut client = MaintenanceClient::new(self.channel(machine));
        let asked = within(HASH_TIME, client.hash_kv(pb::HashKvRequest { revision }));
        let answer = self.runtime.block_on(asked);
        answer.map(|it| it.hash).map_err(|error| format!("the hash of m{machine}: {error}"))
    }

    /// All keys of a member at a revision. A learner tells them too, but no hash.
    pub(crate) fn keys(&self, machine: usize, revision: i64) -> Result<Vec<KeyValue>, String> {
        let mut client = KvClient::new(self.channel(machine)).max_decoding_message_size(usize::MAX);
        let key = "\0".into();
        let range_end = "\0".into();
        let all =
            pb::RangeRequest { key, range_end, revision, serializable: true, ..Default::default() };
        let answer = self.runtime.block_on(within(HASH_TIME, client.range(all)));
        answer.map(|it| it.kvs).map_err(|error| format!("the keys of m{machine}: {error}"))
    }

    /// Succeeds if a voter is healthy, or a learner has a leader.
    pub(crate) fn healthy(&self, machine: usize) -> Result<(), String> {
        if lock(&self.roster).iter().any(|row| row.machine == machine && row.is_learner) {
            let has_leader = self.status(machine)?.leader != 0;
            return if has_leader { Ok(()) } else { Err(format!("m{machine} has no leader")) };
        }
        match http_get_at(self.client_address(machine), "/health") {
            Some((200, _)) => Ok(()),
            Some((_, body)) => Err(format!("m{machine} is not healthy: {}", body.trim())),
            None => Err(format!("m{machine} does not answer")),
        }
    }
}
