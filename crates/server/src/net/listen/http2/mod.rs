//! Serves one HTTP/2 connection of a client or a member in a single task. The task reads the bytes
//! that have arrived, runs the calls that can continue, and writes all responses together.
//! `kelson_http2` implements the protocol. The most frequent RPCs take the fast path to their
//! service, and all other requests go to the listener's handler.

mod calls;
mod meter;
#[cfg(test)]
mod tests;
mod time_slices;
mod work;

use std::future::Future;
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::FutureExt;
use http::Request;
use kelson_http2::{ErrorCode, Event, Head, Limits};
use prometheus::IntCounter;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::watch;
use tokio::time::{Sleep, sleep, sleep_until};
use tonic::Status;
use tonic::body::Body;

use self::calls::{CallKey, Calls};
use self::meter::{CALL_BYTES, Meter};
use self::work::{AwaitedReply, AwaitedResponse, Deadline, OpeningStream, Work, fields};
use super::{ClientCommonName, HttpResponse, OverTls};
use crate::clients::budget::Reservation;
use crate::clients::remote::Remote;
use crate::net::counted_call::CountedCall;
use crate::net::fast_path::{
    self, BodySender, FastPathMethod, FastPathRequest, PartialMessage, RequestSource,
};
use crate::net::grpc_layer::{GrpcService, deadline_exceeded};
use crate::net::shutdown::Shutdown;

/// Maximum number of bytes per read. All connections of a thread share one read buffer.
const READ_BYTES: usize = 64 * 1024;

/// Maximum number of rounds of reading, running calls and writing before the task yields to other
/// tasks.
const ROUNDS_MAX: usize = 8;

/// While the socket accepts no output and more bytes than this are queued for the client, the
/// connection stops reading requests.
const QUEUED_MAX: usize = 16 * 1024 * 1024;

/// How long a client that violated the protocol may take to read the GOAWAY frame that gives the
/// reason.
pub(super) const GOAWAY_TIMEOUT: Duration = Duration::from_secs(1);

const TOO_MANY_REQUESTS: u16 = 429;

/// The headers and the trailers of a successful gRPC response.
const GRPC_HEAD: (&str, &str) = ("content-type", "application/grpc");
const GRPC_OK: (&str, &str) = ("grpc-status", "0");

/// Header fields that nearly every response has.
pub(super) const FREQUENT_FIELDS: &[(&str, &str)] = &[GRPC_HEAD, GRPC_OK];

thread_local! {
    /// The read buffer that the connections of this thread share. The cell is empty while a
    /// connection uses the buffer.
    static READ_BUFFER: std::cell::Cell<Vec<u8>> = const { std::cell::Cell::new(Vec::new()) };
    /// The buffer in which the connections of this thread encode a response chunk. The cell is
    /// empty while a connection uses the buffer.
    static CHUNK_BUFFER: std::cell::Cell<Vec<u8>> = const { std::cell::Cell::new(Vec::new()) };
}

/// The gRPC services; `None` until the member can serve clients.
pub(crate) type GrpcSource = watch::Receiver<Option<GrpcService>>;

/// The identity and transport details of the client at the other end of a connection.
#[derive(Clone)]
pub(super) struct Client {
    /// The common name in the client's certificate.
    pub(super) common_name: Option<ClientCommonName>,
    pub(super) is_tls: bool,
    pub(super) remote: Arc<Remote>,
}

impl Client {
    /// Adds the client's details to the extensions of a request.
    pub(super) fn describe(&self, extensions: &mut http::Extensions) {
        if let Some(name) = &self.common_name {
            extensions.insert(name.clone());
        }
        if self.is_tls {
            extensions.insert(OverTls);
        }
        extensions.insert(Arc::clone(&self.remote));
    }
}

/// The state that the connection stores for each open HTTP/2 stream.
#[derive(Default)]
enum Slot {
    /// No call is running on the stream.
    #[default]
    Idle,
    /// The request message of a unary call on the fast path is still arriving.
    FastPath(Box<ArrivingCall>),
    Running {
        call: CallKey,
        body: Option<BodySender>,
    },
}

struct ArrivingCall {
    method: FastPathMethod,
    head: Arc<Head>,
    counted: CountedCall,
    message: PartialMessage,
}

/// Why the connection has to close.
enum End {
    /// The client has closed the connection or is unreachable.
    Gone,
    /// The client has violated the protocol, and still has to read the GOAWAY frame with the
    /// reason.
    ProtocolError,
}

/// The server side of one HTTP/2 connection. This future completes when the connection ends.
pub(super) struct Http2Server<S, H> {
    stream: S,
    client: Client,
    handler: H,
    /// `None` if the listener does not serve gRPC.
    grpc_source: Option<GrpcSource>,
    grpc: Option<GrpcService>,
    meter: Meter,
    /// A cache of the most recently used request counters, one for unary calls and one for streams.
    /// Each is stored with the client API version that it counts.
    client_counters: [Option<(Option<Bytes>, IntCounter)>; 2],
    connection: kelson_http2::Connection<Slot>,
    calls: Calls<(u32, Work)>,
    woken: Vec<u32>,
    /// Received bytes of a frame that is not complete.
    rest: Vec<u8>,
    /// The shutdown state, which is set once the member begins to stop.
    shutdown: Option<Shutdown>,
    timer: Option<Pin<Box<Sleep>>>,
    is_blocked: bool,
    has_written: bool,
    end: Option<End>,
}

impl<S, H, F> Http2Server<S, H>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Fn(Request<Body>) -> F,
    F: Future<Output = HttpResponse> + Send + 'static,
{
    /// Serves a client that has already sent `received`.
    pub(super) fn new(
        stream: S,
        received: &[u8],
        limits: Limits,
        client: Client,
        grpc_source: Option<GrpcSource>,
        handler: H,
    ) -> Self {
        let now = Instant::now();
        let mut made = Self {
            stream,
            client,
            handler,
            grpc_source,
            grpc: None,
            meter: Meter::new(now),
            client_counters: [None, None],
            connection: kelson_http2::Connection::new(limits, now),
            calls: Calls::new(),
            woken: Vec::new(),
            rest: Vec::new(),
            shutdown: None,
            timer: None,
            is_blocked: false,
            has_written: false,
            end: None,
        };
        made.receive(received, now);
        made
    }

    /// Begins a graceful shutdown: the connection answers the open requests, accepts no new
    /// requests, and then ends.
    pub(super) fn shut_down(&mut self, shutdown: Shutdown) {
        self.shutdown = Some(shutdown);
        self.connection.shut_down();
    }

    /// Returns the socket of an ended connection if the client may still have data to read,
    /// together with whether the client violated the protocol.
    pub(super) fn into_unread(self) -> Option<(S, bool)> {
        (!matches!(self.end, Some(End::Gone))).then_some((self.stream, self.end.is_some()))
    }

    /// Returns whether the connection has stopped reading requests because the client does not read
    /// its responses. The socket wakes this task when it becomes writable again.
    fn is_backed_up(&self) -> bool {
        self.is_blocked && self.connection.queued() > QUEUED_MAX
    }

    fn poll_read(&mut self, context: &mut Context<'_>, now: Instant) -> Poll<()> {
        let mut buffer = READ_BUFFER.take();
        buffer.resize(READ_BYTES, 0);
        let kept = self.rest.len();
        buffer[..kept].copy_from_slice(&self.rest);
        let mut space = ReadBuf::new(&mut buffer[kept..]);
        let read = Pin::new(&mut self.stream).poll_read(context, &mut space);
        let len = space.filled().len();
        match read {
            Poll::Ready(Ok(())) if len > 0 => self.receive(&buffer[..kept + len], now),
            Poll::Ready(_) => {
                if self.connection.open_streams() > 0 {
                    self.meter.note_cut(&self.client.remote, now);
                }
                self.end = Some(End::Gone);
            }
            Poll::Pending => {}
        }
        READ_BUFFER.set(buffer);
        read.map(|_| ())
    }

    fn receive(&mut self, mut input: &[u8], now: Instant) {
        loop {
            match self.connection.receive(&mut input, now) {
                Ok(Some(event)) => self.handle(event),
                Ok(None) => break,
                Err(closed) => {
                    tracing::debug!(reason = closed.reason, "closing an HTTP/2 connection");
                    self.end = Some(End::ProtocolError);
                    self.timer = Some(Box::pin(sleep(GOAWAY_TIMEOUT)));
                    break;
                }
            }
        }
        // An idle connection keeps no buffer.
        if !input.is_empty() || !self.rest.is_empty() {
            self.rest = input.to_vec();
        }
    }

    fn handle(&mut self, event: Event<'_, Slot>) {
        match event {
            Event::Request { stream, head, is_end } => {
                let is_serving = self.is_serving();
                let reservation = match self.meter.admit(&self.connection, &head) {
                    Ok(reservation) => reservation,
                    Err(status) => return self.refuse(stream, &head, status),
                };
                match (is_serving, FastPathMethod::of(&head)) {
                    (true, Some(method)) if !is_end => {
                        self.begin(stream, method, head, reservation)
                    }
                    _ => self.serve(stream, &head, is_end, reservation),
                }
            }
            Event::Data { stream, bytes, is_end } => self.data(stream, bytes, is_end),
            Event::Reset { slot } => {
                if let Slot::Running { call, .. } = slot {
                    self.calls.end(call);
                }
            }
        }
    }

    /// Refuses a request with `status` before its call has started.
    fn refuse(&mut self, stream: u32, head: &Head, status: Status) {
        let is_grpc =
            head.get("content-type").is_some_and(|it| it.starts_with(b"application/grpc"));
        let Some(grpc) = self.grpc.as_ref().filter(|_| is_grpc) else {
            return self.connection.send_head(stream, TOO_MANY_REQUESTS, &[], true);
        };
        let call = grpc.activity().begin(&self.client.remote, |name| Some(&head.get(name)?[..]));
        if let Some(mut counted) = grpc.count(&String::from_utf8_lossy(&head.path), call) {
            counted.finish(Some(&status));
        }
        self.connection.send_head(stream, 200, &fields(status.into_http::<()>().headers()), true);
    }

    /// Returns whether the gRPC services are available for the fast path. Fetches the services the
    /// first time that they are available.
    fn is_serving(&mut self) -> bool {
        if let (None, Some(source)) = (&self.grpc, &self.grpc_source) {
            self.grpc = source.borrow().clone();
            self.grpc
                .iter()
                .for_each(|grpc| self.meter.begin(grpc.activity(), &self.client.remote));
        }
        self.grpc.is_some()
    }

    fn begin(
        &mut self,
        stream: u32,
        method: FastPathMethod,
        head: Arc<Head>,
        reservation: Option<Reservation>,
    ) {
        let Some(grpc) = &self.grpc else { return };
        let (kind, counter) = match method.is_stream() {
            true => ("stream", &mut self.client_counters[1]),
            false => ("unary", &mut self.client_counters[0]),
        };
        let version = head.get("client-api-version");
        if counter.as_ref().is_none_or(|(known, _)| known.as_ref() != version) {
            let made = grpc.client_counter(kind, version.map(|value| &value[..]));
            *counter = Some((version.cloned(), made));
        }
        if let Some((_, counter)) = counter {
            counter.inc();
        }
        let call = grpc.activity().begin(&self.client.remote, |name| Some(&head.get(name)?[..]));
        let path = str::from_utf8(&head.path).unwrap_or_default();
        let Some(counted) = grpc.count(path, call) else { return };
        if reservation.is_some() {
            counted.call.notes().headers = reservation;
        }
        if !method.is_stream() {
            counted.call.takes_chunks.store(true, Relaxed);
            let message = PartialMessage::default();
            if let Some(slot) = self.connection.slot(stream) {
                *slot = Slot::FastPath(Box::new(ArrivingCall { method, head, counted, message }));
            }
            return;
        }
        let call = self.calls.reserve();
        let (sender, body) = fast_path::channel(self.calls.waker(call));
        if let Some(slot) = self.connection.slot(stream) {
            *slot = Slot::Running { call, body: Some(sender) };
        }
        let input = RequestSource {
            body,
            received: counted.received_counter(),
            call: Arc::clone(&counted.call),
        };
        let common_name = self.client.common_name.as_ref().map(|name| &*name.0);
        let request =
            FastPathRequest { method, head: &head, common_name, call: &counted.call, input };
        let opening = grpc.fast_path().open(request);
        let deadline = Deadline::of(&head);
        self.run(call, stream, Work::Open(OpeningStream { opening, counted, deadline }));
    }

    fn data(&mut self, stream: u32, bytes: &[u8], is_end: bool) {
        if !bytes.is_empty() {
            self.meter.note_progress();
        }
        let Some(slot) = self.connection.slot(stream) else { return };
        let arriving = match slot {
            Slot::Idle => return self.connection.consume(stream, bytes.len()),
            Slot::Running { body: Some(body), .. } => return body.push(bytes, is_end),
            Slot::Running { body: None, .. } => return,
            Slot::FastPath(arriving) => arriving,
        };
        let Some(grpc) = &self.grpc else { return };
        let service = grpc.fast_path();
        arriving.counted.received_bytes(bytes.len());
        let message = arriving.message.add(bytes, is_end, service.message_bytes_max());
        let memory = arriving.message.memory();
        // The connection already charges `CALL_BYTES` for each call, so only a longer message needs
        // its own reservation.
        let held = match memory > CALL_BYTES {
            true => arriving.counted.call.reserve_request(memory),
            false => Ok(()),
        };
        let message = match (held, message) {
            (Err(status), _) => Err(status),
            (Ok(()), Some(message)) => message,
            (Ok(()), None) => return self.connection.consume(stream, bytes.len()),
        };
        let Slot::FastPath(arrived) = std::mem::take(slot) else { return };
        let ArrivingCall { method, head, counted, .. } = *arrived;
        counted.received_message();
        let deadline = Deadline::of(&head);
        let reply = match message {
            Err(status) => Box::pin(std::future::ready(Err(status))),
            // The caller has already given up, so the call is not started.
            Ok(_) if matches!(deadline, Some(Deadline::Passed)) => {
                Box::pin(std::future::ready(Err(deadline_exceeded())))
            }
            Ok(input) => {
                let common_name = self.client.common_name.as_ref().map(|name| &*name.0);
                service.call(FastPathRequest {
                    method,
                    head: &head,
                    common_name,
                    call: &counted.call,
                    input,
                })
            }
        };
        let call = self.calls.reserve();
        self.run(call, stream, Work::FastPath(AwaitedReply { reply, counted, deadline }));
    }

    /// Passes a request to the handler of the listener.
    fn serve(&mut self, stream: u32, head: &Head, is_end: bool, reservation: Option<Reservation>) {
        let Ok(request) = head.to_request() else {
            self.connection.reset(stream, ErrorCode::ProtocolError);
            return;
        };
        let call = self.calls.reserve();
        let (sender, body) = if is_end {
            (None, Body::empty())
        } else {
            let (sender, body) = fast_path::channel(self.calls.waker(call));
            (Some(sender), Body::new(body))
        };
        let mut request = request.map(|()| body);
        self.client.describe(request.extensions_mut());
        let is_head = request.method() == http::Method::HEAD;
        let response = Box::pin((self.handler)(request).inspect(move |_| drop(reservation)));
        if let Some(slot) = self.connection.slot(stream) {
            *slot = Slot::Running { call, body: sender };
        }
        self.run(
            call,
            stream,
            Work::Response(AwaitedResponse { response, is_head, deadline: Deadline::of(head) }),
        );
    }

    /// Polls a call, and stores its remaining work if the call has not finished.
    fn run(&mut self, call: CallKey, stream: u32, work: Work) {
        let waker = self.calls.waker(call);
        let mut context = Context::from_waker(&waker);
        let connection = &mut self.connection;
        let meter = &mut self.meter;
        let mut chunk = CHUNK_BUFFER.take();
        let polled =
            AssertUnwindSafe(|| work.poll(connection, stream, &mut context, &mut chunk, meter));
        // The panic hook has logged the reason.
        let left = catch_unwind(polled).unwrap_or_else(|_| {
            self.connection.reset(stream, ErrorCode::InternalError);
            None
        });
        CHUNK_BUFFER.set(chunk);
        let slot = self.connection.slot(stream);
        let Some(left) = left else {
            if let Some(slot) = slot {
                *slot = Slot::Idle;
            }
            return self.calls.end(call);
        };
        match slot {
            Some(Slot::Running { body: Some(body), .. }) => {
                let consumed = body.take_consumed();
                self.connection.consume(stream, consumed);
            }
            Some(slot @ Slot::Idle) => *slot = Slot::Running { call, body: None },
            _ => {}
        }
        self.calls.keep(call, (stream, left));
    }

    /// Runs the calls that were woken. Returns whether there were any.
    fn run_woken(&mut self) -> bool {
        let mut woken = std::mem::take(&mut self.woken);
        self.calls.take_woken(&mut woken);
        let has_run = !woken.is_empty();
        for index in woken.drain(..) {
            if let Some((call, (stream, work))) = self.calls.take_work(index) {
                self.run(call, stream, work);
            }
        }
        self.woken = woken;
        has_run
    }

    /// Writes the output, and wakes the calls that can send more.
    fn poll_write(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_blocked = true;
        loop {
            let output = self.connection.output();
            if output.is_empty() {
                break;
            }
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, output))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.connection.wrote(written);
            self.has_written = true;
            while let Some(stream) = self.connection.next_drained() {
                if let Some(Slot::Running { call, .. }) = self.connection.slot(stream) {
                    self.calls.wake(*call);
                }
            }
        }
        if self.has_written {
            ready!(Pin::new(&mut self.stream).poll_flush(context))?;
            self.has_written = false;
        }
        self.is_blocked = false;
        Poll::Ready(Ok(()))
    }

    /// Sends a keepalive ping if the client has been idle. Returns false if the connection has
    /// timed out and must close.
    fn check_silence(&mut self, context: &mut Context<'_>, now: Instant) -> bool {
        if let (Some(End::ProtocolError), Some(timer)) = (&self.end, &mut self.timer) {
            return timer.as_mut().poll(context).is_pending();
        }
        let Some(deadline) = self.connection.deadline() else { return true };
        match &mut self.timer {
            Some(timer) if timer.deadline().into_std() > now => return true,
            Some(timer) => {
                if !self.connection.check_silence(now) {
                    return false;
                }
                let deadline = self.connection.deadline().unwrap_or(deadline);
                timer.as_mut().reset(deadline.into());
            }
            timer => *timer = Some(Box::pin(sleep_until(deadline.into()))),
        }
        if let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            context.waker().wake_by_ref();
        }
        true
    }
}

/// The handler is only called and never pinned, so the server is `Unpin` for any handler type.
impl<S: Unpin, H> Unpin for Http2Server<S, H> {}

impl<S, H, F> Future for Http2Server<S, H>
where
    S: AsyncRead + AsyncWrite + Unpin,
    H: Fn(Request<Body>) -> F,
    F: Future<Output = HttpResponse> + Send + 'static,
{
    type Output = ();

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        let this = self.get_mut();
        this.calls.stay_awake();
        for _ in 0..ROUNDS_MAX {
            let now = Instant::now();
            if !this.check_silence(context, now) {
                this.end = Some(End::Gone);
            }
            let was_backed_up = this.is_backed_up();
            let has_read =
                this.end.is_none() && !was_backed_up && this.poll_read(context, now).is_ready();
            let has_run = this.end.is_none() && this.run_woken();
            let is_written = match this.poll_write(context) {
                Poll::Ready(Ok(())) => true,
                Poll::Ready(Err(_)) => {
                    this.end = Some(End::Gone);
                    return Poll::Ready(());
                }
                Poll::Pending => {
                    this.connection.blocked();
                    false
                }
            };
            // A request that arrived before the gRPC services were ready must also be charged to
            // the memory budget.
            if this.connection.open_streams() > 0 {
                this.is_serving();
            }
            if this.meter.note_round(&this.connection, has_read, now) {
                this.shutdown.iter().for_each(Shutdown::note_traffic);
            }
            this.meter.time_slices.poll_pause(context);
            if matches!(this.end, Some(End::Gone)) {
                return Poll::Ready(());
            }
            if is_written && (this.end.is_some() || this.connection.is_finished()) {
                return Poll::Ready(());
            }
            // The socket wakes this task for new input only after a read has returned `Pending`.
            let must_read = has_read || was_backed_up && !this.is_backed_up();
            if !must_read && !has_run && this.calls.sleep(context.waker()) {
                return Poll::Pending;
            }
        }
        context.waker().wake_by_ref();
        Poll::Pending
    }
}
