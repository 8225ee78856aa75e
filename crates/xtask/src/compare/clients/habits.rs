//! What the clients of a mix do. All have one address and one user agent, as behind a proxy.

use std::time::Duration;

use kelson_api::etcdserverpb as pb;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::range_request::SortOrder;
use pb::request_op::Request;
use pb::response_op::Response;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};

type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The keys that the clients read.
#[derive(Clone, Copy)]
pub(super) struct Store {
    pub(super) keys: usize,
    pub(super) value: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Habit {
    List,
    /// Lists three times, and repeats a list that has not ended within a time that doubles.
    Retry,
    Pages,
    Sorted,
    /// Lists in a nested transaction that also writes.
    Nested,
    /// Reads up to 500 keys at once on its connection.
    Gets,
    CatchUp,
    /// Writes values of the store's size, while it watches them.
    Puts,
    /// Renews a lease of three seconds for one second, and finds its key.
    Lease,
}

impl Habit {
    pub(super) const ALL: [Self; 8] = [
        Self::List,
        Self::Retry,
        Self::Pages,
        Self::Sorted,
        Self::Nested,
        Self::Gets,
        Self::CatchUp,
        Self::Puts,
    ];
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Client {
    pub(super) habit: Habit,
    /// Bytes per second that its link carries to it.
    pub(super) rate: Option<usize>,
}

fn put(key: String, len: usize) -> pb::PutRequest {
    let mut value = vec![0; len];
    fastrand::Rng::with_seed(len as u64).fill(&mut value);
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn txn(operations: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success = operations.into_iter().map(|request| pb::RequestOp { request: Some(request) });
    pb::TxnRequest { success: success.collect(), ..Default::default() }
}

fn key(number: usize) -> String {
    format!("k{number:07}")
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest { key: "k".into(), range_end: "l".into(), ..Default::default() }
}

fn keys_in(response: &pb::TxnResponse) -> usize {
    let keys = response.responses.iter().map(|operation| match &operation.response {
        Some(Response::ResponseRange(range)) => range.kvs.len(),
        Some(Response::ResponseTxn(nested)) => keys_in(nested),
        _ => 0,
    });
    keys.sum()
}

fn expect(found: usize, wanted: usize) -> Result<(), Failure> {
    if found == wanted { Ok(()) } else { Err(format!("{found} keys instead of {wanted}").into()) }
}

async fn connect(port: u16) -> Result<Channel, Failure> {
    Ok(Endpoint::from_shared(format!("http://127.0.0.1:{port}"))?.connect().await?)
}

/// Passes one connection on to `port`, and its answers at `rate` bytes per second.
async fn slow_link(listener: TcpListener, port: u16, rate: usize) -> std::io::Result<()> {
    let mut near = listener.accept().await?.0;
    let mut far = TcpStream::connect(("127.0.0.1", port)).await?;
    near.set_nodelay(true).and(far.set_nodelay(true))?;
    let (mut requests, mut to_client) = near.split();
    let (mut answers, mut to_server) = far.split();
    let slowly = async {
        let mut buffer = vec![0; 64 << 10];
        let mut due = Instant::now();
        while let len @ 1.. = answers.read(&mut buffer).await? {
            to_client.write_all(&buffer[..len]).await?;
            // The link makes up for a late timer, but for at most 20 ms.
            due = due.max(Instant::now() - Duration::from_millis(20))
                + Duration::from_secs_f64(len as f64 / rate as f64);
            if due > Instant::now() {
                sleep_until(due).await;
            }
        }
        Ok(())
    };
    tokio::select! {
        ended = slowly => ended,
        ended = tokio::io::copy(&mut requests, &mut to_server) => ended.map(drop),
    }
}

/// Waits for `events` events of the keys with a prefix, from the first revision on.
async fn watch(channel: Channel, prefix: String, events: usize) -> Result<(), Failure> {
    let range_end = format!("{prefix}~").into();
    let key = prefix.into();
    let create = pb::WatchCreateRequest { key, range_end, start_revision: 1, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = client.watch(requests).await?.into_inner();
    let mut seen = 0;
    while seen < events {
        seen += responses.message().await?.ok_or("the watch has ended")?.events.len();
    }
    expect(seen, events)
}

impl Store {
    pub(super) async fn fill(self, port: u16) -> Result<(), Failure> {
        let mut kv = KvClient::new(connect(port).await?);
        let step = (1_000_000 / self.value).clamp(1, 100);
        for first in (0..self.keys).step_by(step) {
            let numbers = first..self.keys.min(first + step);
            kv.txn(txn(numbers.map(|number| Request::RequestPut(put(key(number), self.value)))))
                .await?;
        }
        Ok(())
    }
}

impl Client {
    pub(super) async fn run(
        self,
        mut port: u16,
        store: Store,
        number: usize,
    ) -> Result<(), Failure> {
        let mut link = JoinSet::new();
        if let Some(rate) = self.rate {
            let listener = TcpListener::bind("127.0.0.1:0").await?;
            let far = std::mem::replace(&mut port, listener.local_addr()?.port());
            link.spawn(slow_link(listener, far, rate));
        }
        let channel = connect(port).await?;
        let own = format!("own/{number}/");
        let mut kv = KvClient::new(channel.clone()).max_decoding_message_size(usize::MAX);
        match self.habit {
            Habit::List => expect(kv.range(all_keys()).await?.into_inner().kvs.len(), store.keys),
            Habit::Retry => {
                let mut lists = 0;
                let mut time_limit = Duration::from_secs(1);
                while lists < 3 {
                    match timeout(time_limit, kv.range(all_keys())).await {
                        Ok(list) => {
                            expect(list?.into_inner().kvs.len(), store.keys)?;
                            lists += 1;
                        }
                        Err(_) => time_limit *= 2,
                    }
                }
                Ok(())
            }
            Habit::Pages => {
                let mut seen = 0;
                let limit = 500.max(store.keys / 20);
                while seen < store.keys {
                    let request = pb::RangeRequest {
                        key: key(seen).into(),
                        limit: limit as i64,
                        ..all_keys()
                    };
                    let page = kv.range(request).await?.into_inner().kvs.len();
                    expect(page, limit.min(store.keys - seen))?;
                    seen += page;
                }
                Ok(())
            }
            Habit::Sorted => {
                let request =
                    pb::RangeRequest { sort_order: SortOrder::Descend as i32, ..all_keys() };
                expect(kv.range(request).await?.into_inner().kvs.len(), store.keys)
            }
            Habit::Nested => {
                let inner = Request::RequestTxn(txn([Request::RequestRange(all_keys())]));
                let response = kv.txn(txn([Request::RequestPut(put(own, 1)), inner])).await?;
                expect(keys_in(response.get_ref()), store.keys)
            }
            Habit::Gets => {
                let mut gets = JoinSet::new();
                for number in 0..store.keys.min(500) {
                    let mut kv = kv.clone();
                    let key = key(number).into();
                    let request = pb::RangeRequest { key, ..Default::default() };
                    gets.spawn(async move {
                        expect(kv.range(request).await?.into_inner().kvs.len(), 1)
                    });
                }
                gets.join_all().await.into_iter().collect()
            }
            Habit::CatchUp => watch(channel, "k".to_owned(), store.keys).await,
            Habit::Puts => {
                // What is written takes memory, too, which is not that of clients.
                let count = (1_000_000 / store.value).clamp(1, 200);
                let watcher = tokio::spawn(watch(channel, own.clone(), count));
                for _ in 0..count {
                    kv.put(put(own.clone(), store.value)).await?;
                }
                watcher.await?
            }
            Habit::Lease => {
                let mut leases = LeaseClient::new(channel);
                let id = leases
                    .lease_grant(pb::LeaseGrantRequest { ttl: 3, id: 0 })
                    .await?
                    .into_inner()
                    .id;
                kv.put(pb::PutRequest { lease: id, ..put(own.clone(), 1) }).await?;
                for _ in 0..5 {
                    sleep(Duration::from_millis(200)).await;
                    let renewal = tokio_stream::once(pb::LeaseKeepAliveRequest { id });
                    leases.lease_keep_alive(renewal).await?.into_inner().message().await?;
                }
                let request = pb::RangeRequest { key: own.into(), ..Default::default() };
                expect(kv.range(request).await?.into_inner().kvs.len(), 1)
            }
        }
    }
}
