//! Turns each command into a plan, prepares the cluster for it, and runs it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use kelson_api::etcdserverpb::{
    CompactionRequest, LeaseGrantRequest, MemberListRequest, PutRequest, RangeRequest,
    StatusRequest, WatchCreateRequest,
};
use kelson_client::Client;

use super::args::Flags;
use super::engine::{Engine, Outcome};
use super::run::{Group, Plan, Watches};
use super::work::{Keys, Known, Random, Values, Work, unknown};

/// How long leases last. Source: etcd's `benchmark`.
const LEASE_SECONDS: i64 = 100;
/// How long kube-apiservers keep events.
const EVENT_SECONDS: i64 = 3600;

/// Most clients that prepare a run.
const HELPERS_MAX: u64 = 100;

/// A command with all that it needs.
pub(super) struct Bench<'a> {
    pub(super) flags: Flags<'a>,
    pub(super) engine: Engine,
    /// For single requests.
    pub(super) client: Client,
}

impl Bench<'_> {
    /// Runs a command of `kelson bench`.
    ///
    /// # Errors
    /// A flag is wrong, or the cluster cannot be reached.
    pub(super) async fn run(&mut self, command: &str) -> Result<Outcome, String> {
        let groups = match command {
            "put" => return self.put().await,
            "watch" => return self.watch().await,
            "watch-latency" => return self.watch_latency().await,
            "watch-get" => return self.watch_get().await,
            "kube" => return self.kube().await,
            "lease-keepalive" => self.keep_alive().await?,
            "range" => self.range()?,
            "txn-put" => self.txn_put()?,
            _ => self.txn_mixed()?,
        };
        self.engine.run(command, self.plan(vec![groups])).await
    }

    fn plan(&self, groups: Vec<Group>) -> Plan {
        let watches = Watches::default();
        let duration = self.flags.time("duration");
        Plan { groups, watches, duration, epoch: Instant::now() }
    }

    /// A group with the clients, the number of calls and the rate of the flags.
    fn group(&self, work: Work) -> Result<Group, String> {
        let group = Group::new(work, self.flags.number("clients", 1)?);
        Ok(Group { total: self.flags.total("total")?, rate: self.flags.rate("rate")?, ..group })
    }

    /// Makes calls that are not part of the result. All must succeed.
    async fn prepare(&mut self, what: &str, work: Work, total: u64) -> Result<(), String> {
        let clients = self.flags.number("clients", 1)?.min(HELPERS_MAX);
        let group = Group { total: Some(total), ..Group::new(work, clients.min(total)) };
        let plan = Plan { duration: None, ..self.plan(vec![group]) };
        let outcome = self.engine.run(what, plan).await?;
        match outcome.tally.errors.first_key_value() {
            _ if outcome.is_interrupted => Err("interrupted".to_owned()),
            Some((error, _)) => Err(format!("{what}: {error}")),
            None => Ok(()),
        }
    }

    /// The keys of etcd's `benchmark`.
    fn keys(&self, is_sequential: bool) -> Result<Keys, String> {
        let len = self.flags.size("key-size", 1)?;
        let count = self.flags.number("key-space-size", 1)?;
        let bits = u64::BITS - (2 * (count - 1)).leading_zeros();
        if len < bits.div_ceil(7) as usize {
            return Err(format!("--key-size={len} is too small for {count} keys"));
        }
        Ok(Keys::Numbers { len, count, is_sequential })
    }

    fn values(&self) -> Result<Values, String> {
        self.flags.size("val-size", 0).map(Values::new)
    }

    async fn put(&mut self) -> Result<Outcome, String> {
        let keys = self.keys(self.flags.is_on("sequential-keys"))?;
        let group = self.group(Work::Put { keys, values: self.values()? })?;
        let plan = self.plan(vec![group]);
        let Some(interval) = self.flags.time("compact-interval") else {
            return self.engine.run("put", plan).await;
        };
        let kept = self.flags.number("compact-index-delta", 0)? as i64;
        tokio::select! {
            outcome = self.engine.run("put", plan) => outcome,
            failed = compact(&self.client, interval, kept) => failed,
        }
    }

    fn read(&self) -> Result<RangeRequest, String> {
        Ok(RangeRequest {
            serializable: self.flags.text("consistency") == "s",
            limit: self.flags.number("limit", 0)? as i64,
            ..RangeRequest::default()
        })
    }

    fn range(&self) -> Result<Group, String> {
        let request = RangeRequest {
            key: self.flags.text("from").into(),
            range_end: self.flags.text("end").into(),
            count_only: self.flags.is_on("count-only"),
            ..self.read()?
        };
        let is_random = request.key.is_empty();
        let keys = if is_random { Some(self.keys(false)?) } else { None };
        self.group(Work::Range { request, keys })
    }

    fn txn_put(&self) -> Result<Group, String> {
        let puts = self.flags.number("txn-ops", 1)?;
        if puts > self.flags.number("key-space-size", 1)? {
            return Err("--txn-ops must not be larger than --key-space-size".to_owned());
        }
        self.group(Work::TxnPut { keys: self.keys(true)?, values: self.values()?, puts })
    }

    fn txn_mixed(&self) -> Result<Group, String> {
        let ratio = self.flags.text("rw-ratio");
        let ratio: f64 =
            ratio.parse().map_err(|_| format!("--rw-ratio={ratio} is not a valid ratio"))?;
        let end = self.flags.text("end-key");
        // A single zero is the smallest key, and as the end it means all keys.
        let smallest = Bytes::from_static(b"\0");
        let range_end = if end.is_empty() { smallest.clone() } else { end.into() };
        let read = RangeRequest { key: smallest, range_end, ..self.read()? };
        let keys = self.keys(true)?;
        let values = self.values()?;
        self.group(Work::TxnMixed { keys, values, read, share: ratio / (1.0 + ratio) })
    }

    async fn keep_alive(&mut self) -> Result<Group, String> {
        let clients = self.flags.number("clients", 1)?;
        let leases = unknown(clients);
        let grant = Work::Grant { ttl: LEASE_SECONDS, leases: Arc::clone(&leases) };
        self.prepare("granting leases", grant, clients).await?;
        self.group(Work::KeepAlive { leases, is_stream: self.flags.is_on("open-stream") })
    }

    /// Puts keys in turn, with watchers that share the keys.
    async fn run_watched(
        &mut self,
        title: &str,
        keys: Vec<Bytes>,
        clients: u64,
        watches: Watches,
    ) -> Result<Outcome, String> {
        let plan = self.plan(Vec::new());
        let mut counts: HashMap<&Bytes, u64> = HashMap::new();
        watches.requests.iter().for_each(|watch| *counts.entry(&watch.key).or_default() += 1);
        let watchers = keys.iter().map(|key| counts.get(key).copied().unwrap_or(0)).collect();
        let values = self.values()?.with_time(plan.epoch);
        let group = Group {
            total: self.flags.total("put-total")?,
            rate: self.flags.rate("put-rate")?,
            watchers,
            ..Group::new(Work::Put { keys: Keys::ListProgress(keys), values }, clients)
        };
        self.engine.run(title, Plan { groups: vec![group], watches, ..plan }).await
    }

    async fn watch(&mut self) -> Result<Outcome, String> {
        let flags = self.flags;
        let streams = flags.size("streams", 1)?;
        let per_stream = flags.size("watch-per-stream", 1)?;
        let space = flags.number("key-space-size", 1)?;
        let count = flags.number("watched-key-total", 1)?;
        let all = self.keys(true)?;
        let mut random = Random::new(1);
        let mut number = |at: u64| match flags.is_on("sequential-keys") {
            true => at % space,
            false => random.below(space),
        };
        let keys: Vec<Bytes> = (0..count).map(|at| all.key(number(at))).collect();
        let watch = |key: &Bytes| WatchCreateRequest { key: key.clone(), ..Default::default() };
        let requests = keys.iter().cycle().take(streams * per_stream).map(watch).collect();
        let watches = Watches { streams, requests, past_events: None };
        self.run_watched("watch", keys, flags.number("clients", 1)?, watches).await
    }

    async fn watch_latency(&mut self) -> Result<Outcome, String> {
        let flags = self.flags;
        let streams = flags.size("streams", 1)?;
        let mut random = Random::new(unix_millis() as usize);
        let key = (0..flags.size("key-size", 1)?).map(|_| random.below(256) as u8);
        let key: Bytes = key.collect();
        let prev_kv = flags.is_on("prevkv");
        let watch = WatchCreateRequest { key: key.clone(), prev_kv, ..Default::default() };
        let requests = vec![watch; streams * flags.size("watchers-per-stream", 1)?];
        let watches = Watches { streams, requests, past_events: None };
        self.run_watched("watch-latency", vec![key], 1, watches).await
    }

    async fn watch_get(&mut self) -> Result<Outcome, String> {
        let key = Bytes::from_static(b"watchkey");
        let events = self.flags.number("events", 1)?;
        let watchers = self.flags.size("watchers", 1)?;
        let mut start_revision = 0;
        for number in 0..events {
            let value = number.to_string().into();
            let put = PutRequest { key: key.clone(), value, ..PutRequest::default() };
            let written = self.client.call(put).await.map_err(|error| error.to_string())?;
            if number == 0 {
                start_revision = written.header.map_or(0, |header| header.revision);
            }
        }
        let watch = WatchCreateRequest { key: key.clone(), start_revision, ..Default::default() };
        let request = RangeRequest { key, serializable: true, ..RangeRequest::default() };
        let group = Group::new(Work::Range { request, keys: None }, 1);
        let plan = Plan {
            groups: vec![Group { is_background: true, ..group }],
            watches: Watches {
                streams: self.flags.size("streams", 1)?,
                requests: vec![watch; watchers],
                past_events: Some(events * watchers as u64),
            },
            duration: None,
            epoch: Instant::now(),
        };
        self.engine.run("watch-get", plan).await
    }

    async fn kube(&mut self) -> Result<Outcome, String> {
        let flags = self.flags;
        let objects = flags.number("objects", 1)?;
        let clients = flags.number("clients", 1)?;
        if objects < clients {
            return Err(format!(
                "--objects={objects}: each of the {clients} clients needs at least one object"
            ));
        }
        let prefix = flags.text("prefix");
        let pods = format!("{prefix}pods/");
        let end = format!("{prefix}pods0");
        let keys = Keys::Named { prefix: pods.clone() };
        let values = self.values()?;
        let revisions = unknown(objects);
        let create = |revisions: &Known, keys, lease| Work::Create {
            keys,
            values: values.clone(),
            revisions: Arc::clone(revisions),
            lease,
        };
        self.prepare("creating objects", create(&revisions, keys.clone(), 0), objects).await?;
        let plan = self.plan(Vec::new());
        let watchers = flags.size("watchers", 0)?;
        let values_with_time = values.clone().with_time(plan.epoch);
        let update = Work::Update { keys, values: values_with_time, revisions, clients };
        let mut groups = vec![Group { watchers: vec![watchers as u64], ..self.group(update)? }];
        let mut add = |work, rate: Option<f64>| {
            let group = Group { rate, is_background: true, ..Group::new(work, 1) };
            groups.extend(rate.is_some().then_some(group));
        };
        let list = RangeRequest {
            key: pods.clone().into(),
            range_end: end.clone().into(),
            limit: flags.number("list-limit", 0)? as i64,
            ..RangeRequest::default()
        };
        add(Work::Range { request: list, keys: None }, flags.rate("list-rate")?);
        let event_rate = flags.rate("event-rate")?;
        if event_rate.is_some() {
            let grant = LeaseGrantRequest { ttl: EVENT_SECONDS, id: 0 };
            let lease = self.client.call(grant).await.map_err(|error| error.to_string())?.id;
            // Another run must not find these events.
            let events = Keys::Named { prefix: format!("{prefix}events/{}-", unix_millis()) };
            add(create(&unknown(0), events, lease), event_rate);
        }
        let watch = WatchCreateRequest {
            key: pods.into(),
            range_end: end.into(),
            ..WatchCreateRequest::default()
        };
        let requests = vec![watch; watchers];
        let watches = Watches { streams: watchers, requests, past_events: None };
        self.engine.run("kube", Plan { groups, watches, ..plan }).await
    }
}

fn unix_millis() -> u128 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis())
}

/// Compacts the history again and again, and keeps the newest revisions.
async fn compact<T>(client: &Client, interval: Duration, kept: i64) -> Result<T, String> {
    loop {
        tokio::time::sleep(interval).await;
        let status = client.call(StatusRequest {}).await.map_err(|error| error.to_string())?;
        let revision = status.header.map_or(0, |header| header.revision) - kept;
        if revision > 0 {
            let request = CompactionRequest { revision, physical: false };
            client.call(request).await.map_err(|error| format!("compaction: {error}"))?;
        }
    }
}

/// The client URLs of the leader.
///
/// # Errors
/// The cluster does not answer, or has no leader.
pub(super) async fn leader(client: &Client) -> Result<Vec<String>, String> {
    let status = client.call(StatusRequest {}).await.map_err(|error| error.to_string())?;
    let members = client.call(MemberListRequest { linearizable: true }).await;
    let members = members.map_err(|error| error.to_string())?.members;
    let leader = members.into_iter().find(|member| member.id == status.leader);
    leader.map(|member| member.client_ur_ls).ok_or_else(|| "there is no leader".to_owned())
}
