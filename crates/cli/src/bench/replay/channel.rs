//! The connection that one simulated apiserver uses for one resource kind. A task owns the socket,
//! and sends all pending requests in a single write.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use kelson_api::Message;
use kelson_client::Socket;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, ReadBuf};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::bench::connection::Endpoints;
use crate::bench::http2::{Event, Http2};
use crate::bench::output::Output;
use crate::bench::refusal::Refusal;

/// Most calls at a time on a connection. Further ones wait.
const LANES: usize = 1024;
/// Most bytes that are read in one round.
const BUFFER_LEN: usize = 64 << 10;

/// Sends a message on a lane.
type Request = Box<dyn FnOnce(&mut Http2, usize, &mut Vec<u8>) + Send>;
type Parts = UnboundedSender<Result<Option<Bytes>, Refusal>>;

/// How a call begins.
pub(super) struct Head {
    pub(super) path: &'static str,
    pub(super) token: Option<String>,
    /// More requests follow, and a member without a leader ends the call.
    pub(super) is_watch: bool,
    /// The items of this repeated field come as messages of their own while a long response arrives.
    pub(super) items: Option<u32>,
}

/// Without a head, the request belongs to the open call with these parts.
struct Command {
    head: Option<Head>,
    request: Request,
    parts: Parts,
}

/// Why a call has no result.
pub(super) enum Failure {
    /// The connection has ended before the request left.
    NotSent,
    Refused(Refusal),
}

pub(super) struct Channel {
    endpoints: &'static Endpoints,
    /// The number of the endpoint, and the connection to it.
    current: Mutex<(usize, Option<UnboundedSender<Command>>)>,
}

/// The responses of one call.
pub(super) struct Responses {
    commands: UnboundedSender<Command>,
    parts: UnboundedReceiver<Result<Option<Bytes>, Refusal>>,
    name: tokio::sync::mpsc::WeakUnboundedSender<Result<Option<Bytes>, Refusal>>,
}

fn request(message: impl Message + 'static, is_last: bool) -> Request {
    Box::new(move |http2, lane, out| http2.send(lane, &message, is_last, out))
}

impl Channel {
    /// Connects with the first call, and prefers this endpoint.
    pub(super) fn new(endpoints: &'static Endpoints, first: usize) -> Channel {
        Channel { endpoints, current: Mutex::new((first, None)) }
    }

    pub(super) fn open(&self, head: Head, message: impl Message + 'static) -> Responses {
        let (sender, parts) = unbounded_channel();
        let commands = self.connection();
        let name = sender.downgrade();
        let request = request(message, !head.is_watch);
        // If the connection has ended, `next` says so.
        let _ = commands.send(Command { head: Some(head), request, parts: sender });
        Responses { commands, parts, name }
    }

    /// Lets later calls go to the next endpoint, if these responses have come from the present one.
    pub(super) fn leave(&self, responses: &Responses) {
        let (endpoint, connection) = &mut *self.current.lock();
        if connection.take_if(|it| it.same_channel(&responses.commands)).is_some() {
            *endpoint += 1;
        }
    }

    fn connection(&self) -> UnboundedSender<Command> {
        let (endpoint, connection) = &mut *self.current.lock();
        if connection.take_if(|it| it.is_closed()).is_some() {
            *endpoint += 1;
        }
        let connect = || {
            let (sender, commands) = unbounded_channel();
            tokio::spawn(serve(self.endpoints, *endpoint, commands));
            sender
        };
        connection.get_or_insert_with(connect).clone()
    }
}

impl Responses {
    /// The next message; `None` at the end of the call. Cancel safe.
    pub(super) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Failure> {
        let part = self.parts.recv().await.ok_or(Failure::NotSent)?.map_err(Failure::Refused)?;
        part.map(M::decode).transpose().map_err(|error| {
            let text = format!("a response that cannot be read: {error}");
            Failure::Refused(Refusal { code: tonic::Code::DataLoss, text })
        })
    }

    /// Sends a further request of a watch, unless that has ended.
    pub(super) fn send(&self, message: impl Message + 'static) {
        if let Some(parts) = self.name.upgrade() {
            let _ended =
                self.commands.send(Command { head: None, request: request(message, false), parts });
        }
    }
}

/// Runs a connection until it breaks, or until it has no call and gets none.
async fn serve(endpoints: &Endpoints, number: usize, commands: UnboundedReceiver<Command>) {
    let (address, headers) = &endpoints.list[number % endpoints.list.len()];
    let Ok(io) = endpoints.connector.open_http2(address).await else { return };
    let mut output = Output::default();
    let mut connection = Connection {
        io,
        http2: Http2::new(headers, LANES, &mut output.bytes),
        commands,
        is_ready: false,
        calls: std::iter::repeat_with(|| None).take(LANES).collect(),
        free: (0..LANES).rev().collect(),
        input: vec![0; BUFFER_LEN],
        kept: 0,
        output,
    };
    if let Err(why) = poll_fn(|context| connection.poll_round(context)).await {
        for (parts, _) in connection.calls.into_iter().flatten() {
            let _given_up = parts.send(Err(Refusal::broken(&why)));
        }
    }
}

struct Connection {
    io: Box<dyn Socket>,
    http2: Http2,
    commands: UnboundedReceiver<Command>,
    is_ready: bool,
    /// By lane, with [`Head::items`].
    calls: Vec<Option<(Parts, Option<u32>)>>,
    free: Vec<usize>,
    /// Its first `kept` bytes are the beginning of a frame.
    input: Vec<u8>,
    kept: usize,
    output: Output,
}

impl Connection {
    fn poll_round(&mut self, context: &mut Context<'_>) -> Poll<Result<(), String>> {
        let may_have_more = self.read(context)?;
        if self.http2.is_closing {
            self.commands.close();
        }
        while self.is_ready
            && !self.http2.is_closing
            && LANES - self.free.len() < self.http2.calls_max.min(LANES)
            && let Poll::Ready(Some(command)) = self.commands.poll_recv(context)
        {
            self.obey(command);
        }
        self.output.write(&mut *self.io, context).map_err(|error| error.to_string())?;
        if self.commands.is_closed() && self.free.len() == LANES {
            return Poll::Ready(Ok(()));
        }
        if may_have_more {
            // The other tasks come first, so that a list delays no write.
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }

    fn obey(&mut self, Command { head, request, parts }: Command) {
        let Some(Head { path, token, is_watch, items }) = head else {
            let is_named = |call: &Option<(Parts, _)>| {
                call.as_ref().is_some_and(|(other, _)| other.same_channel(&parts))
            };
            if let Some(lane) = self.calls.iter().position(is_named) {
                request(&mut self.http2, lane, &mut self.output.bytes);
            }
            return;
        };
        let Some(lane) = self.free.pop() else { return };
        let token = token.as_deref().map(|token| ("token", token));
        let more = token.into_iter().chain(is_watch.then_some(("hasleader", "true")));
        self.http2.open_with(lane, path, more, &mut self.output.bytes);
        request(&mut self.http2, lane, &mut self.output.bytes);
        self.calls[lane] = Some((parts, items));
    }

    /// Reads about a buffer full at most. Returns whether it has stopped for that reason.
    fn read(&mut self, context: &mut Context<'_>) -> Result<bool, String> {
        let mut total = 0;
        while total < BUFFER_LEN {
            let mut read = ReadBuf::new(&mut self.input[self.kept..]);
            match Pin::new(&mut self.io).poll_read(context, &mut read) {
                Poll::Pending => return Ok(false),
                Poll::Ready(result) => result.map_err(|error| error.to_string())?,
            }
            let len = read.filled().len();
            if len == 0 {
                return Err("the server closed the connection".to_owned());
            }
            total += len;
            let mut input = std::mem::take(&mut self.input);
            let end = self.kept + len;
            let mut rest = &input[..end];
            while let Some(event) = self.http2.receive(&mut rest, &mut self.output.bytes)? {
                self.deliver(event)?;
            }
            self.kept = rest.len();
            input.copy_within(end - self.kept..end, 0);
            self.input = input;
        }
        Ok(true)
    }

    /// Sending a part fails if the caller has given up, which is fine.
    fn deliver(&mut self, event: Event) -> Result<(), String> {
        match event {
            Event::Ready => self.is_ready = true,
            Event::Data(lane) => {
                let Some((parts, items)) = &self.calls[lane] else { return Ok(()) };
                while let Some(message) = self.http2.message(lane)? {
                    let _ = parts.send(Ok(Some(Bytes::copy_from_slice(message))));
                }
                let mut taken = Vec::new();
                if let Some(field) = *items {
                    self.http2.take_items(lane, field, |item| taken.extend_from_slice(item));
                }
                if !taken.is_empty() {
                    let _ = parts.send(Ok(Some(taken.into())));
                }
            }
            Event::End(lane, result) => {
                if let Some((parts, _)) = self.calls[lane].take() {
                    let _ = parts.send(result.map(|()| None));
                    self.free.push(lane);
                }
            }
        }
        Ok(())
    }
}
