//! One connection of the benchmark, with the clients and watchers that use it. All requests of one
//! event loop iteration are sent in a single write. If the connection breaks, its pending RPCs
//! fail, and the clients continue on another connection.

use std::cell::RefCell;
use std::convert::Infallible;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use kelson_api::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request};
use kelson_client::{Address, Connector, Socket};
use kelson_config::version::ETCD_CLUSTER_VERSION;
use tokio::io::ReadBuf;
use tokio::sync::watch;
use tokio::time::Sleep;

use super::http2::{Event, Headers, Http2};
use super::output::Output;
use super::run::{Run, Tally};
use super::work::{Answer, Caller, PATHS, WATCH, decode};

/// Most bytes that are read at a time.
const BUFFER_LEN: usize = 256 << 10;

/// Longest wait for the first answer on a connection.
const GREETING_TIMEOUT: Duration = Duration::from_secs(20);

/// Pause before a broken connection is replaced.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// A call that begins later than planned counts from the planned time, because its client would have
/// waited. Up to this delay, it may be the timer that is late.
const DELAY_MIN: Duration = Duration::from_millis(2);

/// Where to connect to.
#[derive(Clone)]
pub(super) struct Endpoints {
    pub(super) connector: Connector,
    pub(super) list: Vec<(Address, Headers)>,
}

impl Endpoints {
    pub(super) fn new(connector: &Connector, endpoints: &[String], token: Option<&str>) -> Self {
        let list = endpoints.iter().map(|endpoint| {
            let address = Address::parse(endpoint);
            let headers = headers(&address, token);
            (address, headers)
        });
        Endpoints { connector: connector.clone(), list: list.collect() }
    }
}

/// The headers of all calls to an endpoint. They live as long as the process, of which each endpoint
/// needs them once.
fn headers(address: &Address, token: Option<&str>) -> Headers {
    let text = |text: &str| -> &'static str { text.to_owned().leak() };
    let mut headers = vec![(":method", "POST"), (":scheme", "http")];
    headers.extend(PATHS.map(|path| (":path", path)));
    headers.extend([
        (":authority", text(address.authority())),
        ("content-type", "application/grpc"),
        ("user-agent", "kelson-bench"),
        ("te", "trailers"),
        ("client-api-version", ETCD_CLUSTER_VERSION.trim_end_matches(".0")),
    ]);
    headers.extend(token.map(|token| ("token", text(token))));
    headers.leak()
}

/// What the connections of a thread share.
pub(super) struct Shared {
    pub(super) tally: RefCell<Tally>,
    buffer: RefCell<Vec<u8>>,
}

impl Shared {
    pub(super) fn new(tally: Tally) -> Shared {
        Shared { tally: RefCell::new(tally), buffer: RefCell::new(vec![0; BUFFER_LEN]) }
    }
}

/// How far a run is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Phase {
    Preparing,
    Running,
    Stopped,
}

#[derive(Clone, Copy)]
enum State {
    /// Can make the next call.
    Free,
    /// Has a call to make at this time.
    Waiting(Instant),
    /// Waits for the response to a call of this time.
    Busy(Instant),
    Resting,
}

struct Client {
    group: usize,
    caller: Caller,
    state: State,
}

/// A connection.
pub(super) struct Connection<'a> {
    number: usize,
    run: &'a Run,
    endpoints: &'a Endpoints,
    shared: &'a Shared,
    clients: Vec<Client>,
    /// The watchers of each stream. The streams have the lanes after those of the clients.
    streams: Vec<Vec<WatchCreateRequest>>,
    http2: Http2,
    /// Watchers that the server has not confirmed yet.
    unconfirmed: usize,
    is_ready: bool,
    /// The beginning of a frame.
    input: Vec<u8>,
    output: Output,
    /// When the next waiting call begins.
    wake_at: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl<'a> Connection<'a> {
    /// Creates connection `number` of `count`, with its share of clients and watchers.
    pub(super) fn new(
        number: usize,
        count: usize,
        run: &'a Run,
        endpoints: &'a Endpoints,
        shared: &'a Shared,
    ) -> Connection<'a> {
        let groups = run.plan.groups.iter().enumerate();
        let all = groups.flat_map(|(group, of)| (0..of.clients).map(move |client| (group, client)));
        let clients = all.enumerate().skip(number).step_by(count).map(|(seed, (group, client))| {
            Client { group, caller: Caller::new(client, seed), state: State::Free }
        });
        let watches = &run.plan.watches;
        let streams = (number..watches.streams).step_by(count).map(|stream| {
            watches.requests.iter().skip(stream).step_by(watches.streams).cloned().collect()
        });
        Connection {
            number,
            run,
            endpoints,
            shared,
            clients: clients.collect(),
            streams: streams.collect(),
            http2: Http2::new(&[], 1, &mut Vec::new()),
            unconfirmed: 0,
            is_ready: false,
            input: Vec::new(),
            output: Output::default(),
            wake_at: None,
            timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        }
    }

    /// Connects, waits for the start, and makes calls until the future is dropped.
    ///
    /// # Errors
    /// There is no connection before the start.
    pub(super) async fn run(
        &mut self,
        mut phase: watch::Receiver<Phase>,
    ) -> Result<Infallible, String> {
        let mut io = self.connect(self.number).await?;
        self.run.ready.fetch_add(1, Ordering::Relaxed);
        let ended = |_| "the run has ended".to_owned();
        phase.wait_for(|phase| *phase != Phase::Preparing).await.map_err(ended)?;
        if self.run.plan.watches.past_events.is_some() {
            self.open_watches();
        }
        let mut endpoint = self.number;
        loop {
            self.begin();
            let ended = poll_fn(|context| self.poll_round(&mut *io, context, Self::is_left)).await;
            if let Err(why) = ended {
                self.fail_calls(&why);
            }
            io = loop {
                tokio::time::sleep(RECONNECT_PAUSE).await;
                endpoint += 1;
                if let Ok(io) = self.connect(endpoint).await {
                    break io;
                }
            };
        }
    }

    /// Opens a connection with its watchers.
    async fn connect(&mut self, endpoint: usize) -> Result<Box<dyn Socket>, String> {
        let (address, headers) = &self.endpoints.list[endpoint % self.endpoints.list.len()];
        let opened = self.endpoints.connector.open_http2(address).await;
        let mut io = opened.map_err(|error| error.to_string())?;
        self.input.clear();
        self.output = Output::default();
        self.is_ready = false;
        self.unconfirmed = 0;
        let lanes = self.clients.len() + self.streams.len();
        self.http2 = Http2::new(headers, lanes.max(1), &mut self.output.bytes);
        let greeted = poll_fn(|context| self.poll_round(&mut *io, context, |this| this.is_ready));
        let greeted = tokio::time::timeout(GREETING_TIMEOUT, greeted).await;
        greeted.map_err(|_| "the server accepts connections, but does not answer".to_owned())??;
        poll_fn(|context| self.poll_round(&mut *io, context, |this| this.unconfirmed == 0)).await?;
        Ok(io)
    }

    fn open_watches(&mut self) {
        for (number, requests) in self.streams.iter().enumerate() {
            let lane = self.clients.len() + number;
            self.http2.open(lane, WATCH, &mut self.output.bytes);
            for request in requests {
                let request = watch_request::RequestUnion::CreateRequest(request.clone());
                let request = WatchRequest { request_union: Some(request) };
                self.http2.send(lane, &request, false, &mut self.output.bytes);
            }
            self.unconfirmed += requests.len();
        }
    }

    /// Makes the next calls of all clients that have none.
    fn begin(&mut self) {
        let now = Instant::now();
        for at in 0..self.clients.len() {
            match self.clients[at].state {
                State::Free => self.next_call(at, now),
                State::Waiting(due) => self.wake_by(due),
                _ => {}
            }
        }
    }

    /// Whether the server wants no more calls here, and has answered all.
    fn is_left(&self) -> bool {
        let is_busy = |client: &Client| matches!(client.state, State::Busy(_));
        self.http2.is_closing && !self.clients.iter().any(is_busy)
    }

    fn fail_calls(&mut self, why: &str) {
        let mut tally = self.shared.tally.borrow_mut();
        for client in &mut self.clients {
            if matches!(client.state, State::Busy(_)) {
                client.state = State::Free;
                tally.add_errors(why, 1);
            }
        }
    }

    /// Number of calls without a response, for which the run has waited.
    pub(super) fn unanswered(&self) -> u64 {
        let is_waited_for = |client: &&Client| {
            let is_background = self.run.plan.groups[client.group].is_background;
            matches!(client.state, State::Busy(_)) && !is_background
        };
        self.clients.iter().filter(is_waited_for).count() as u64
    }

    /// Writes and reads as long as there is something, and until `is_over`.
    fn poll_round(
        &mut self,
        io: &mut dyn Socket,
        context: &mut Context<'_>,
        is_over: fn(&Self) -> bool,
    ) -> Poll<Result<(), String>> {
        const CLOSED: &str = "the server closed the connection";
        let shared = self.shared;
        let mut buffer = shared.buffer.borrow_mut();
        while !is_over(self) {
            self.call_waiting();
            self.output.write(io, context).map_err(text)?;
            let kept = self.input.len();
            buffer[..kept].copy_from_slice(&self.input);
            let mut read = ReadBuf::new(&mut buffer[kept..]);
            if Pin::new(&mut *io).poll_read(context, &mut read).map_err(text)?.is_pending() {
                let Some(wake_at) = self.wake_at else { return Poll::Pending };
                self.timer.as_mut().reset(wake_at.into());
                if self.timer.as_mut().poll(context).is_pending() {
                    return Poll::Pending;
                }
                continue;
            }
            let len = read.filled().len();
            if len == 0 {
                return Poll::Ready(Err(CLOSED.to_owned()));
            }
            let mut rest = &buffer[..kept + len];
            self.receive(&mut rest)?;
            self.input.clear();
            self.input.extend_from_slice(rest);
        }
        Poll::Ready(Ok(()))
    }

    fn receive(&mut self, input: &mut &[u8]) -> Result<(), String> {
        let now = Instant::now();
        self.shared.tally.borrow_mut().last = Some(now);
        while let Some(event) = self.http2.receive(input, &mut self.output.bytes)? {
            match event {
                Event::Ready => {
                    let most = self.http2.calls_max;
                    if most < self.clients.len() + self.streams.len() {
                        return Err(format!(
                            "the server allows {most} calls at a time on a connection: use more --conns"
                        ));
                    }
                    self.is_ready = true;
                    if self.run.plan.watches.past_events.is_none() {
                        self.open_watches();
                    }
                }
                Event::Data(lane) if lane >= self.clients.len() => self.take_events(lane, now)?,
                Event::Data(lane) => {
                    let work = &self.run.plan.groups[self.clients[lane].group].work;
                    if work.is_stream() {
                        self.take_response(lane, now)?;
                    } else if let Some(field) = work.unread_field() {
                        self.http2.take_items(lane, field, |_| {});
                    }
                }
                Event::End(lane, ended) if lane >= self.clients.len() => {
                    let why =
                        ended.map_or_else(|refusal| refusal.text, |()| "no reason".to_owned());
                    return Err(format!("a watch stream has ended: {why}"));
                }
                Event::End(lane, Err(refusal)) => self.answered(lane, Err(refusal.text), now),
                Event::End(lane, Ok(())) => {
                    self.take_response(lane, now)?;
                    if let State::Busy(_) = self.clients[lane].state
                        && !self.http2.is_open(lane)
                    {
                        self.answered(lane, Err("a call without a response".to_owned()), now);
                    }
                }
            }
        }
        Ok(())
    }

    fn take_response(&mut self, lane: usize, now: Instant) -> Result<(), String> {
        let Client { group, caller, .. } = &self.clients[lane];
        let Some(response) = self.http2.message(lane)? else { return Ok(()) };
        let answer = self.run.plan.groups[*group].work.check(caller, response);
        self.answered(lane, answer, now);
        Ok(())
    }

    /// Counts a call, and makes the next one of the client.
    fn answered(&mut self, lane: usize, answer: Result<Answer, String>, now: Instant) {
        let client = &self.clients[lane];
        let State::Busy(since) = client.state else { return };
        let group = &self.run.plan.groups[client.group];
        let mut tally = self.shared.tally.borrow_mut();
        match &answer {
            Ok(answer) => {
                tally.groups[client.group][client.caller.kind].add(now - since);
                tally.missing += u64::from(*answer == Answer::Missing);
                tally.conflicts += u64::from(*answer == Answer::Conflict);
            }
            Err(error) => tally.add_errors(error, 1),
        }
        drop(tally);
        self.run.answered(group, client.caller.call, answer == Ok(Answer::Done));
        self.next_call(lane, now);
    }

    fn next_call(&mut self, lane: usize, now: Instant) {
        let client = &mut self.clients[lane];
        client.state = State::Free;
        if self.http2.is_closing {
            return;
        }
        let group = &self.run.plan.groups[client.group];
        let Some((call, due)) = self.run.next_call(group, now) else {
            client.state = State::Resting;
            return;
        };
        client.caller.call = call;
        if due > now {
            client.state = State::Waiting(due);
            return self.wake_by(due);
        }
        self.call(lane, if now - due > DELAY_MIN { due } else { now });
    }

    fn call(&mut self, lane: usize, since: Instant) {
        let client = &mut self.clients[lane];
        client.state = State::Busy(since);
        let work = &self.run.plan.groups[client.group].work;
        work.send(&mut client.caller, &mut self.http2, lane, &mut self.output.bytes);
    }

    fn wake_by(&mut self, due: Instant) {
        self.wake_at = Some(self.wake_at.map_or(due, |other| other.min(due)));
    }

    /// Makes the calls whose time has come.
    fn call_waiting(&mut self) {
        let Some(wake_at) = self.wake_at else { return };
        let now = Instant::now();
        if now < wake_at {
            return;
        }
        self.wake_at = None;
        if self.http2.is_closing {
            return;
        }
        for lane in 0..self.clients.len() {
            match self.clients[lane].state {
                State::Waiting(due) if due <= now => self.call(lane, now),
                State::Waiting(due) => self.wake_by(due),
                _ => {}
            }
        }
    }

    fn take_events(&mut self, lane: usize, now: Instant) -> Result<(), String> {
        let age = now - self.run.plan.epoch;
        while let Some(message) = self.http2.message(lane)? {
            let response: Watched = decode(message)?;
            if response.canceled {
                return Err(format!("a watch was canceled: {}", response.cancel_reason));
            }
            self.unconfirmed -= usize::from(response.created).min(self.unconfirmed);
            self.run.events.fetch_add(response.events.len() as u64, Ordering::Relaxed);
            let mut tally = self.shared.tally.borrow_mut();
            for event in response.events {
                let value = event.kv.map(|kv| kv.value).unwrap_or_default();
                if let Some(time) = value.first_chunk() {
                    let written = Duration::from_nanos(u64::from_be_bytes(*time));
                    tally.events.add(age.saturating_sub(written));
                }
            }
        }
        Ok(())
    }
}

fn text(error: std::io::Error) -> String {
    error.to_string()
}

/// The parts of `WatchResponse` that matter here.
#[derive(Clone, PartialEq, prost::Message)]
struct Watched {
    #[prost(bool, tag = "3")]
    created: bool,
    #[prost(bool, tag = "4")]
    canceled: bool,
    #[prost(string, tag = "6")]
    cancel_reason: String,
    #[prost(message, repeated, tag = "11")]
    events: Vec<WatchedEvent>,
}

/// Of `Event`.
#[derive(Clone, PartialEq, prost::Message)]
struct WatchedEvent {
    #[prost(message, optional, tag = "2")]
    kv: Option<WatchedKey>,
}

/// Of `KeyValue`.
#[derive(Clone, PartialEq, prost::Message)]
struct WatchedKey {
    #[prost(bytes = "vec", tag = "5")]
    value: Vec<u8>,
}
