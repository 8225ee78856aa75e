//! Runs script commands against one endpoint over raw gRPC and formats the answers. Watch streams
//! stay open between commands under the names that the script gives them. `start NAME COMMAND` runs
//! a command in the background: `waits NAME` checks that it has no answer yet, `join NAME` shows
//! its answer, and `cancel NAME` cancels the call.

mod auth;
mod maintenance;
mod watch;

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::BoxFuture;
use kelson_api::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio_stream::StreamExt;
use tonic::Status;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::Channel;

use self::auth::{AuthChannel, Credentials, role_command, switch, text, user_command};
use self::watch::WatchStream;
use crate::parse::{self, Words};
use crate::{contest, format, json};

/// How long `recv` waits for each message that it expects.
const RECV_TIMEOUT: Duration = Duration::from_secs(30);
/// Time limit for one command.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);
/// How long `quiet` and `waits` listen before they report that nothing came.
const QUIET: Duration = Duration::from_millis(400);
/// Time for an observer to reach the server.
const STARTED: Duration = Duration::from_millis(200);
const MESSAGE_MAX: usize = i32::MAX as usize;

/// The state of one script's run: connection, credentials, open streams and background calls.
pub struct Session {
    authority: String,
    channel: Channel,
    /// Login tokens by user name.
    tokens: BTreeMap<String, String>,
    credentials: Credentials,
    streams: BTreeMap<String, WatchStream>,
    started: BTreeMap<String, JoinHandle<Vec<String>>>,
    observers: BTreeMap<String, mpsc::Receiver<Vec<String>>>,
}

type Lines = Result<Vec<String>, Status>;

impl Session {
    /// Creates a session that connects on the first call, and reconnects if the server restarts.
    pub fn new(endpoint: &str) -> Session {
        let channel = Channel::from_shared(endpoint.to_string())
            .expect("the endpoint is a URL")
            .connect_lazy();
        let authority = endpoint.trim_start_matches("http://").to_string();
        Session {
            authority,
            channel,
            tokens: BTreeMap::new(),
            credentials: Credentials::default(),
            streams: BTreeMap::new(),
            started: BTreeMap::new(),
            observers: BTreeMap::new(),
        }
    }

    /// Connects to a restarted member. Open streams are dropped, tokens are kept.
    pub fn reconnect(&mut self, endpoint: &str) {
        let fresh = Session::new(endpoint);
        let tokens = std::mem::take(&mut self.tokens);
        let credentials = std::mem::take(&mut self.credentials);
        *self = Session { tokens, credentials, ..fresh };
    }

    fn auth_channel(&self) -> AuthChannel {
        InterceptedService::new(self.channel.clone(), self.credentials.clone())
    }

    /// Runs one command and returns its formatted answer. A call without an answer ends after
    /// two minutes.
    pub async fn run(&mut self, line: &str) -> Vec<String> {
        tokio::time::timeout(CALL_TIMEOUT, self.dispatch(line))
            .await
            .unwrap_or_else(|_| vec!["no answer in time".into()])
    }

    async fn dispatch(&mut self, line: &str) -> Vec<String> {
        if let Some(request) = line.strip_prefix("json ") {
            return json::command(&self.authority, request).await;
        }
        if let Some(rest) = line.strip_prefix("start ") {
            let (name, command) = rest.split_once(' ').expect("start NAME COMMAND");
            return self.start(name, command).await;
        }
        let mut words = Words::new(line);
        let name = words.string().expect("a command has a name");
        let lines = match name.as_str() {
            "waits" | "join" | "cancel" => self.started_command(&name, &mut words).await,
            "observe" | "seen" => self.observe_command(&name, &mut words).await,
            name if contest::COMMANDS.contains(&name) => {
                contest::run(&self.channel, name, &mut words).await
            }
            "w" => self.watch_command(&mut words).await,
            "recv" | "recvset" | "sum" | "quiet" | "close" => {
                self.stream_command(&name, &mut words).await
            }
            "grant" | "revoke" | "keepalive" | "ttl" | "leases" => {
                self.lease_command(&name, &mut words).await
            }
            "range" | "stream" | "put" | "fill" | "del" | "txn" | "compact" => {
                self.kv_command(&name, &mut words).await
            }
            "auth" | "user" | "role" | "login" | "as" => self.auth_command(&name, &mut words).await,
            _ => self.other_command(&name, &mut words).await,
        };
        lines.unwrap_or_else(|status| format::status(&status))
    }

    async fn start(&mut self, name: &str, command: &str) -> Vec<String> {
        let mut session = Session::new(&format!("http://{}", self.authority));
        session.channel = self.channel.clone();
        session.credentials = self.credentials.clone();
        let command = command.to_owned();
        let mut kv = self.kv();
        let before = revision(&mut kv).await;
        self.started.insert(name.to_owned(), tokio::spawn(alone(session, command)));
        // `lock` and `campaign` first write the key that marks their place in the queue.
        written_after(before, &mut kv).await;
        vec![]
    }

    async fn started_command(&mut self, name: &str, words: &mut Words) -> Lines {
        let call = words.string().expect("the call is named");
        let mut kv = self.kv();
        let started = self.started.get_mut(&call).expect("the call was started");
        Ok(match name {
            "waits" => match tokio::time::timeout(QUIET, started).await {
                Err(_) => vec!["waits".into()],
                Ok(lines) => lines.expect("the call does not panic"),
            },
            "join" => match tokio::time::timeout(RECV_TIMEOUT, started).await {
                Err(_) => vec!["no answer".into()],
                Ok(lines) => lines.expect("the call does not panic"),
            },
            _ => {
                let before = revision(&mut kv).await;
                started.abort();
                // The server deletes the key of a canceled call.
                written_after(before, &mut kv).await;
                vec![]
            }
        })
    }

    async fn observe_command(&mut self, name: &str, words: &mut Words) -> Lines {
        let observer = words.string().expect("the observer is named");
        if name == "observe" {
            let channel = self.channel.clone();
            let election = words.bytes();
            let (told, seen) = mpsc::channel(64);
            tokio::spawn(async move {
                // The server sends the response headers only with the first leader, so the call
                // waits in a task.
                let mut stream = match contest::observe(&channel, election).await {
                    Ok(stream) => stream,
                    Err(status) => return drop(told.send(format::status(&status)).await),
                };
                while told.send(contest::seen(&mut stream).await).await.is_ok() {}
            });
            self.observers.insert(observer, seen);
            tokio::time::sleep(STARTED).await;
            return Ok(vec![]);
        }
        let seen = self.observers.get_mut(&observer).expect("the observer was opened");
        let wait = if words.is_empty() { RECV_TIMEOUT } else { QUIET };
        Ok(match tokio::time::timeout(wait, seen.recv()).await {
            Ok(lines) => lines.unwrap_or_default(),
            Err(_) => vec!["quiet".into()],
        })
    }

    fn kv(&self) -> KvClient<AuthChannel> {
        KvClient::new(self.auth_channel()).max_decoding_message_size(MESSAGE_MAX)
    }

    async fn kv_command(&mut self, name: &str, words: &mut Words) -> Lines {
        let mut kv = self.kv();
        Ok(match name {
            "range" => format::range(kv.range(parse::range(words)).await?.get_ref()),
            "stream" => {
                let mut chunks = kv.range_stream(parse::range(words)).await?.into_inner();
                let mut whole = pb::RangeResponse::default();
                let mut headers = 0;
                while let Some(chunk) = chunks.message().await? {
                    let part = chunk.range_response.unwrap_or_default();
                    whole.kvs.extend(part.kvs);
                    headers += usize::from(part.header.is_some());
                    whole.header = part.header;
                    whole.more = part.more;
                    whole.count = part.count;
                }
                let mut lines = format::range(&whole);
                // Only the last message may carry a header.
                if headers != 1 {
                    lines.push(format!("{headers} messages with a header"));
                }
                lines
            }
            "put" => format::put(kv.put(parse::put(words)).await?.get_ref()),
            "del" => format::delete(kv.delete_range(parse::delete(words)).await?.get_ref()),
            "txn" => format::txn(kv.txn(parse::txn(words)).await?.get_ref()),
            "fill" => {
                let keys = words.number();
                let prefix = words.string().unwrap_or_default();
                // Up to 100 keys are written in order. More are written concurrently, to save time
                // on slow machines.
                let at_once = if keys > 100 { 100 } else { 1 };
                let puts = futures::stream::iter(0..keys).map(|i| {
                    let mut kv = kv.clone();
                    let key = format!("{prefix}{i:05}").into();
                    async move { kv.put(pb::PutRequest { key, ..Default::default() }).await }
                });
                let mut puts = futures::StreamExt::buffer_unordered(puts, at_once);
                while let Some(answer) = puts.next().await {
                    answer?;
                }
                vec![]
            }
            _ => {
                let revision = words.number();
                let physical = words.string().is_some_and(|word| word == "physical");
                let request = pb::CompactionRequest { revision, physical };
                vec![format::header(kv.compact(request).await?.get_ref().header.as_ref())]
            }
        })
    }

    async fn lease_command(&mut self, name: &str, words: &mut Words) -> Lines {
        let mut lease = LeaseClient::new(self.auth_channel());
        Ok(match name {
            "grant" => {
                let ttl = words.number();
                let asked = words
                    .string()
                    .map(|word| parse::option(&word).1.parse::<i64>().expect("id= takes a number"));
                let request = pb::LeaseGrantRequest { ttl, id: asked.unwrap_or(0) };
                let answer = lease.lease_grant(request).await?.into_inner();
                let id = match asked {
                    Some(_) => answer.id.to_string(),
                    None => format!("positive:{}", answer.id > 0),
                };
                vec![format!(
                    "{} id={id} ttl={} error={:?}",
                    format::header(answer.header.as_ref()),
                    answer.ttl,
                    answer.error
                )]
            }
            "revoke" => {
                let request = pb::LeaseRevokeRequest { id: words.number() };
                let answer = lease.lease_revoke(request).await?.into_inner();
                vec![format::header(answer.header.as_ref())]
            }
            "keepalive" => {
                let mut ids = Vec::new();
                while !words.is_empty() {
                    ids.push(pb::LeaseKeepAliveRequest { id: words.number() });
                }
                let expected = ids.len();
                // Keep the request stream open: etcd would otherwise end the response stream early.
                let requests = tokio_stream::iter(ids).chain(tokio_stream::pending());
                let mut answers = lease.lease_keep_alive(requests).await?.into_inner();
                let mut lines = Vec::new();
                while lines.len() < expected {
                    let Some(answer) = answers.message().await? else { break };
                    let header = format::header(answer.header.as_ref());
                    lines.push(format!("{header} id={} ttl={}", answer.id, answer.ttl));
                }
                lines
            }
            "ttl" => {
                let id = words.number();
                let keys = words.string().is_some_and(|word| word == "keys");
                let request = pb::LeaseTimeToLiveRequest { id, keys };
                let mut answer = lease.lease_time_to_live(request).await?.into_inner();
                answer.keys.sort();
                // The remaining time varies, so the script only shows whether it is at most the
                // granted TTL.
                let left = match answer.ttl {
                    ttl if ttl < 0 => ttl.to_string(),
                    ttl => format!("within:{}", ttl <= answer.granted_ttl),
                };
                let keys: Vec<_> = answer.keys.iter().map(|key| format::text(key)).collect();
                vec![format!(
                    "{} id={} ttl={left} granted={} keys={keys:?}",
                    format::header(answer.header.as_ref()),
                    answer.id,
                    answer.granted_ttl
                )]
            }
            _ => {
                let answer = lease.lease_leases(pb::LeaseLeasesRequest {}).await?.into_inner();
                let ids: Vec<_> = answer.leases.iter().map(|lease| lease.id).collect();
                vec![format!("{} ids={ids:?}", format::header(answer.header.as_ref()))]
            }
        })
    }

    async fn auth_command(&mut self, name: &str, words: &mut Words) -> Lines {
        let mut auth = AuthClient::new(self.auth_channel());
        match name {
            "auth" => switch(&mut auth, words).await,
            "user" => user_command(&mut auth, words).await,
            "role" => role_command(&mut auth, words).await,
            "login" => {
                let name = text(words);
                let password = text(words);
                let request = pb::AuthenticateRequest { name: name.clone(), password };
                let answer = auth.authenticate(request).await?.into_inner();
                let shape = answer.token.split_once('.').is_some_and(|(word, index)| {
                    word.len() == 16
                        && word.chars().all(|c| c.is_ascii_alphabetic())
                        && index.parse::<u64>().is_ok_and(|index| index > 0)
                });
                self.tokens.insert(name, answer.token);
                Ok(vec![format!("{} token={shape}", format::header(answer.header.as_ref()))])
            }
            _ => {
                let how = text(words);
                let token = |tokens: &BTreeMap<String, String>, name: &str| {
                    tokens.get(name).expect("login comes first").clone()
                };
                let (name, value) = match how.as_str() {
                    "nobody" => {
                        self.credentials = Credentials::default();
                        return Ok(vec![]);
                    }
                    "token" => ("token", text(words)),
                    "header" => ("authorization", text(words)),
                    "bearer" => {
                        let token = token(&self.tokens, &text(words));
                        ("authorization", format!("Bearer {token}"))
                    }
                    user => ("token", token(&self.tokens, user)),
                };
                let value = value.parse().expect("a token is ASCII");
                self.credentials = Credentials(Some((name, value)));
                Ok(vec![])
            }
        }
    }
}

/// Runs one command in its own session.
fn alone(mut session: Session, command: String) -> BoxFuture<'static, Vec<String>> {
    Box::pin(async move { session.run(&command).await })
}

/// The store's current revision.
async fn revision(kv: &mut KvClient<AuthChannel>) -> i64 {
    let request = pb::RangeRequest { key: "any".into(), ..Default::default() };
    let answer = kv.range(request).await.expect("the server answers");
    answer.into_inner().header.map_or(0, |header| header.revision)
}

/// Waits for a write after revision `before`.
async fn written_after(before: i64, kv: &mut KvClient<AuthChannel>) {
    while revision(kv).await == before {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
