//! One client's connection: splits its bytes into requests, runs them, and returns the responses in order.
//!
//! Requests take effect in order, so most of them start only when the previous one has finished. Produce requests and
//! offset commits are *pipelined*: the next one starts as soon as the previous one is appended, so that they can share
//! an fsync. A *frame* is the bytes of one request or response, with their size in front.
//!
//! Beyond their first 64 KiB, the messages of a connection reserve memory from the server's pools, of which each user
//! has a share. There are three separate pools, so that requests cannot deadlock by each holding memory that the other
//! waits for:
//!
//! | Pool | Contents | When the user's share is exhausted |
//! |---|---|---|
//! | input | Requests that are arriving | The request waits |
//! | records | Fetch responses that are not yet sent | The response has no records |
//! | messages | Requests in progress, and other unsent responses | The connection closes |

mod input;
mod output;
mod slots;

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;

use self::input::InputBuffer;
pub use self::output::Output;
use self::slots::{Slot, Slots};
use super::apis::{self, Api};
use super::context::{RequestContext, ServerConfig, Session};
use super::disconnect::Disconnect;
use super::header::{RequestHeader, read_client_id};
use super::outcome::Outcome;
use super::pool::{Pool, Reservation, UNPOOLED_BYTES};
use super::sasl::SaslState;
use super::sasl::accounts::Login;
use crate::clock::MonotonicTime;
use crate::protocol::{
    ApiVersionsRequest, OffsetCommitRequest, ProduceRequest, Request, SaslAuthenticateRequest, SaslHandshakeRequest,
};
use crate::runtime::executor::BoxFuture;
use crate::util::sync::{NotifyGuard, ProcessLocal};

/// The number of pipelined requests that may wait for their acknowledgement on one connection.
const MAX_IN_FLIGHT: usize = 64;
/// No further request is pipelined behind requests that hold this much memory.
const MAX_PIPELINED_BYTES: usize = 1 << 20;
/// An estimate of the memory that a handler holds for each byte of its decoded request.
const HANDLER_BYTES_PER_DECODED_BYTE: usize = 4;
/// The API keys of the pipelined requests.
const PIPELINED_KEYS: [i16; 2] = [ProduceRequest::API_KEY, OffsetCommitRequest::API_KEY];
/// The time limit for authenticating, and for transferring a message so large that its memory comes from a pool.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(30);

/// The state that all connections of a server share.
pub(super) struct Shared {
    apis: Vec<Api>,
    input_memory: Arc<Pool>,
    message_memory: Arc<Pool>,
    slots: Arc<Slots>,
}

impl Shared {
    pub(super) fn new(config: &ServerConfig) -> Self {
        Self {
            apis: apis::all(),
            input_memory: Pool::new(config.max_buffered_bytes),
            message_memory: Pool::new(config.max_buffered_bytes),
            slots: Slots::new(config.max_connections),
        }
    }
}

/// The protocol state of one Kafka client, created by [`Server::accept`](super::Server::accept).
///
/// The application owns the socket, and repeats these steps:
///
/// 1. Read from the socket into the buffer from [`poll_input`](Self::poll_input), and report the number of bytes with
///    [`advance_input`](Self::advance_input). With a non-blocking socket, repeat this while bytes are available, so
///    that pipelined produce requests share an fsync.
/// 2. Call [`poll_output`](Self::poll_output), and write all of its bytes before calling it again. A client that does
///    not read therefore stops its own requests, and holds the memory of only one output.
/// 3. If neither step made progress, wait for the socket, the waker or the [`timeout`](Self::timeout).
///
/// After any error, close the socket. Dropping the connection abandons its requests, although records that were
/// already appended stay in the log.
///
/// # Blocking
///
/// Both `poll` methods handle requests on the calling thread, and can **block on the disk**, for example during an
/// fsync. They never block on a client or another node, so a fixed number of threads can serve all connections. In an
/// async runtime, use its facility for blocking code, such as Tokio's `block_in_place`.
pub struct Connection {
    shared: Arc<Shared>,
    session: ProcessLocal<Arc<Session>>,
    /// Counts this connection towards `max_connections`. The connection is *established* once its client has logged in
    /// or, without passwords, has sent a request. Until then, a new connection can evict it.
    slot: ProcessLocal<Slot>,
    sasl: SaslState,
    login: Option<Login>,
    input: ProcessLocal<InputBuffer>,
    in_flight: ProcessLocal<VecDeque<InFlight>>,
    unsent: ProcessLocal<Unsent>,
    /// Covers the bytes of `in_flight` and `unsent`.
    message_memory: ProcessLocal<Reservation>,
    /// The time of the latest complete request or response. It does not advance until the client has authenticated.
    active_at: MonotonicTime,
    /// The time at which the request that is arriving began to need memory from the input pool.
    large_frame_since: Option<MonotonicTime>,
    /// Whether the client is waiting for the server, and is therefore not idle.
    is_handling: bool,
    /// The end of the latest pause that a quota has imposed. Until then the connection is *muted*, and starts no
    /// request.
    muted_until: Option<MonotonicTime>,
    /// Wakes the application when the log is closed.
    shutdown: ProcessLocal<Option<ShutdownSubscription>>,
}

impl Connection {
    pub(super) fn new(shared: &Arc<Shared>, session: Session) -> Result<Self, Disconnect> {
        let slot = shared.slots.acquire(&session.host)?;
        Ok(Self {
            shared: Arc::clone(shared),
            slot: ProcessLocal::new(slot),
            sasl: SaslState::new(&session.accounts()),
            login: None,
            input: ProcessLocal::new(InputBuffer::new(&shared.input_memory)),
            in_flight: ProcessLocal::new(VecDeque::new()),
            unsent: ProcessLocal::new(Unsent::default()),
            message_memory: ProcessLocal::new(Reservation::empty(&shared.message_memory)),
            active_at: session.server.node.clock().monotonic(),
            large_frame_since: None,
            is_handling: false,
            muted_until: None,
            shutdown: ProcessLocal::new(None),
            session: ProcessLocal::new(Arc::new(session)),
        })
    }

    /// Sets the [principal](super::Access::principal) of a client that the application has authenticated, such as the
    /// subject of its TLS certificate. Call this before passing any input.
    ///
    /// If the server requires passwords, the client must still log in, and its user name replaces this principal.
    pub fn set_principal(&mut self, principal: impl Into<String>) {
        Arc::make_mut(&mut self.session).principal = principal.into();
    }

    /// Returns the name whose share of the server's limits this connection uses: its principal, or its host if it is
    /// anonymous. Returns `None` until the client has logged in, if the server requires passwords.
    ///
    /// An application can divide its threads by this name too. A poll that begins without one does not use the disk.
    #[must_use]
    pub fn user(&self) -> Option<&str> {
        if self.sasl == SaslState::Complete { Some(self.session.user()) } else { None }
    }

    /// Starts the requests that have arrived, and returns a non-empty buffer for the client's next bytes.
    ///
    /// Returns `Pending` if a request must wait for earlier ones, or for a quota. Call this again after
    /// [`poll_output`](Self::poll_output) has returned an output. Also returns `Pending` while the user is at the
    /// [memory limit](super::ServerBuilder::max_buffered_bytes), and wakes the task when that may have changed.
    ///
    /// # Errors
    ///
    /// Returns the reason for closing the connection at once, such as [`Disconnect::TimedOut`].
    pub fn poll_input(&mut self, context: &mut Context<'_>) -> Poll<Result<&mut [u8], Disconnect>> {
        self.check_open(context)?;
        self.start_requests(context);
        self.reserve_message_memory()?;
        let needs_input = self.needs_input();
        let has_space =
            if needs_input { self.input.poll_space(self.session.user(), context).is_ready() } else { false };
        self.track_large_frame(needs_input && self.input.has_large_frame());
        if self.timeout().is_zero() {
            return Poll::Ready(Err(Disconnect::TimedOut));
        }
        if has_space { Poll::Ready(Ok(self.input.space())) } else { Poll::Pending }
    }

    /// Reports that the first `count` bytes of the buffer from [`poll_input`](Self::poll_input) were filled.
    ///
    /// # Panics
    ///
    /// Panics if `count` exceeds the length of that buffer. It may also panic if
    /// [`poll_output`](Self::poll_output) was called in between.
    pub fn advance_input(&mut self, count: usize) {
        self.input.advance(count);
    }

    /// Handles requests, and returns the next responses in order. The output is empty if the requests that finished
    /// have no response.
    ///
    /// Returns `None` if every complete request has been handled. Returns `Pending` if the next response is delayed,
    /// for example until records arrive or are replicated, and wakes the task when it may be ready.
    ///
    /// # Errors
    ///
    /// Returns a [`Disconnect`] with the reason for closing the connection. For an invalid request, that follows the
    /// earlier responses.
    pub fn poll_output(&mut self, context: &mut Context<'_>) -> Poll<Result<Option<Output>, Disconnect>> {
        self.check_open(context)?;
        self.start_requests(context);
        // The application calls this only after it has sent the previous output, so release that output's memory.
        *self.unsent = Unsent::default();
        let mut output = None;
        while let Some(request) = self.in_flight.front_mut() {
            request.poll_handler(context);
            request.poll_acknowledgement(context);
            match &mut request.state {
                State::Done(Outcome::Close(reason)) if output.is_none() => return Poll::Ready(Err(reason.clone())),
                State::Done(Outcome::Respond(body)) => {
                    let body = std::mem::take(body);
                    self.unsent.bytes += body.iter().map(Bytes::len).sum::<usize>();
                    output.get_or_insert_with(Output::default).push_frame(&request.header, body);
                }
                State::Done(Outcome::Records { body, record_bytes, reservation }) => {
                    let body = std::mem::take(body);
                    self.unsent.bytes += body.iter().map(Bytes::len).sum::<usize>().saturating_sub(*record_bytes);
                    self.unsent.records = Some(reservation.take());
                    output.get_or_insert_with(Output::default).push_frame(&request.header, body);
                }
                State::Done(Outcome::NoResponse) => {
                    // An empty output tells the application that a request has finished.
                    output.get_or_insert_default();
                }
                // The request is unfinished, or it closes the connection and `output` must be sent first.
                _ => break,
            }
            self.in_flight.pop_front();
        }
        self.is_handling = output.is_none() && !self.in_flight.is_empty();
        self.reserve_message_memory()?;
        if output.is_some() {
            self.mark_active();
            self.limit_time_to_read();
        }
        if self.is_handling { Poll::Pending } else { Poll::Ready(Ok(output)) }
    }

    /// Returns how long the application may wait for the socket before it must call [`poll_input`](Self::poll_input)
    /// again. With a blocking socket, use this as the timeout for reads and writes.
    ///
    /// A client has the [idle timeout](super::ServerBuilder::idle_timeout) to read an output and send its next request.
    /// It has at most 30 seconds to authenticate, and to send the rest of a request that exceeds 64 KiB. While
    /// memory is scarce, the same applies to reading an output of that size.
    #[must_use]
    pub fn timeout(&self) -> Duration {
        let now = self.now();
        let idle_timeout = self.session.server.config.idle_timeout;
        let idle_deadline = match self.sasl {
            SaslState::Complete if self.is_handling => now.after(idle_timeout),
            SaslState::Complete => self.active_at.after(idle_timeout),
            _ => self.active_at.after(idle_timeout.min(TRANSFER_TIMEOUT)),
        };
        let input_deadline = self.large_frame_since.map(|since| since.after(TRANSFER_TIMEOUT));
        let deadline = [input_deadline, self.unsent.deadline].into_iter().flatten().fold(idle_deadline, Ord::min);
        deadline.since(now)
    }

    fn now(&self) -> MonotonicTime {
        self.session.server.node.clock().monotonic()
    }

    /// Starts or stops the time limit for receiving a request that needs memory from the input pool.
    fn track_large_frame(&mut self, is_receiving_large_frame: bool) {
        if !is_receiving_large_frame {
            self.large_frame_since = None;
        } else if self.large_frame_since.is_none() {
            self.large_frame_since = Some(self.now());
        }
    }

    /// Sets a deadline for the latest output if it holds memory from a pool that is *scarce*, which means that so
    /// much of the pool is reserved that another user's message may not fit.
    fn limit_time_to_read(&mut self) {
        let is_scarce = |reservation: &Reservation| !reservation.is_empty() && reservation.pool().is_scarce();
        if is_scarce(&self.message_memory) || self.unsent.records.as_ref().is_some_and(is_scarce) {
            self.unsent.deadline = Some(self.now().after(TRANSFER_TIMEOUT));
        }
    }

    fn in_flight_bytes(&self) -> usize {
        self.in_flight.iter().map(|request| request.bytes).sum()
    }

    /// Resizes `message_memory` to what the requests in progress and the unsent responses hold after a poll. Fails if
    /// that exceeds the user's share.
    fn reserve_message_memory(&mut self) -> Result<(), Disconnect> {
        let bytes = self.in_flight_bytes() + self.unsent.bytes;
        if bytes <= UNPOOLED_BYTES && self.message_memory.is_empty() {
            return Ok(());
        }
        let cost = self.message_memory.pool().message_cost(bytes);
        let is_reserved = self.message_memory.try_resize(self.session.user(), cost);
        if is_reserved { Ok(()) } else { Err(Disconnect::MemoryLimit) }
    }

    /// Establishes the connection, once its user is known: counts it towards the user's share of the connections, and
    /// protects it from eviction. Fails if that share is exhausted, or if the connection was already evicted.
    fn establish(&mut self) -> Result<(), Disconnect> {
        if self.slot.is_established() || self.sasl != SaslState::Complete {
            return Ok(());
        }
        self.slot.establish(self.session.user())
    }

    fn mark_active(&mut self) {
        if self.sasl == SaslState::Complete {
            self.active_at = self.now();
        }
    }

    /// Fails if the node cannot serve the client. Also arranges for an eviction, or closing the log, to wake the task.
    fn check_open(&mut self, context: &Context<'_>) -> Result<(), Disconnect> {
        let waker = context.waker();
        self.slot.check(waker)?;
        let is_subscribed = self.shutdown.as_ref().is_some_and(|subscription| subscription.waker.will_wake(waker));
        if !is_subscribed {
            let stopped = self.session.server.node.env().stopped();
            *self.shutdown =
                Some(ShutdownSubscription { waker: waker.clone(), _guard: stopped.subscribe(waker.clone()) });
        }
        self.session.check_available()
    }

    /// Returns `true` if the connection stays open and its next request is incomplete.
    fn needs_input(&self) -> bool {
        // A muted connection must not take more memory from the input pool. Only a buffer that holds part of a request
        // can grow, so an empty one may still receive bytes.
        if self.is_muted() && !self.input.is_empty() {
            return false;
        }
        // A pipelined request that is still appending refers to the input buffer. Read nothing until it has finished,
        // for two reasons:
        // - Reading would copy the buffer, and the one reservation would not cover both copies.
        // - A client with `acks=0` may already have closed its socket. If the application noticed that, it would drop
        //   the connection before the batches are appended.
        if self.in_flight.iter().any(InFlight::shares_input_buffer) {
            return false;
        }
        !self.is_closing() && matches!(self.input.peek_frame(self.max_frame_bytes()), Ok(None))
    }

    /// Returns the size limit of a request. Before authentication, the limit is so low that a request never needs
    /// memory from the input pool.
    fn max_frame_bytes(&self) -> usize {
        let limit = self.session.server.config.max_request_bytes;
        if self.sasl == SaslState::Complete { limit } else { limit.min(UNPOOLED_BYTES / 2) }
    }

    fn is_muted(&self) -> bool {
        self.muted_until.is_some_and(|until| self.now() < until)
    }

    /// Mutes the connection if a handler has set a new throttle time. The pause is queued like a request without a
    /// response, so the later requests wait for it.
    fn mute_if_throttled(&mut self) {
        let until = MonotonicTime(self.session.throttled_until.load(Ordering::Relaxed));
        // `throttled_until` is zero until the first throttle, and only grows.
        let is_new_throttle = match self.muted_until {
            Some(previous) => until > previous,
            None => until > MonotonicTime::default(),
        };
        if !is_new_throttle {
            return;
        }
        self.muted_until = Some(until);
        let executor = Arc::clone(self.session.server.node.scheduler().executor());
        let pause = Box::pin(async move {
            executor.sleep_until(until).await;
            Outcome::NoResponse
        });
        self.in_flight.push_back(InFlight::new(Vec::new(), State::Running(pause)));
    }

    fn is_closing(&self) -> bool {
        matches!(self.in_flight.back(), Some(InFlight { state: State::Done(Outcome::Close(_)), .. }))
    }

    /// Starts the buffered requests that need not wait. Requests take effect in order, so only a produce request or
    /// an offset commit can start before the earlier ones have finished, and only once those have been appended.
    fn start_requests(&mut self, context: &mut Context<'_>) {
        while !self.is_closing() {
            // The connection's transactional producer has moved to a newer connection, so further requests are stale.
            if self.session.is_replaced.load(Ordering::Relaxed) {
                self.close(Disconnect::Replaced);
                return;
            }
            self.mute_if_throttled();
            let frame = match self.input.peek_frame(self.max_frame_bytes()) {
                Ok(Some(frame)) => frame,
                Ok(None) => return,
                Err(reason) => {
                    self.close(reason);
                    return;
                }
            };
            let size = frame.len();
            let is_pipelined = PIPELINED_KEYS.iter().any(|key| frame.starts_with(&key.to_be_bytes()));
            if !self.can_start_request(is_pipelined) {
                return;
            }

            let frame = self.input.take_frame(size);
            self.large_frame_since = None;
            // `frame` shares the input buffer. Copy it unless the request is pipelined, because a delayed response or a
            // group's state would otherwise keep the whole buffer in use.
            let frame = if is_pipelined { frame } else { Bytes::copy_from_slice(&frame) };
            match self.start(frame) {
                Ok(mut request) => {
                    request.is_pipelined = is_pipelined;
                    if is_pipelined {
                        // Append now, so that the next iteration can start another request.
                        request.poll_handler(context);
                    } else {
                        // The request holds the copy of its frame.
                        request.bytes += size;
                    }
                    self.in_flight.push_back(request);
                }
                Err(reason) => self.close(reason),
            }
            if self.sasl == SaslState::Failed {
                self.close(Disconnect::Unauthenticated);
            }
            // If this request has completed a login, the user is now known. Even if the user has too many connections,
            // the login's response is sent before the connection closes, because clients do not retry a failed login.
            if let Err(reason) = self.establish() {
                self.close(reason);
            }
            self.mark_active();
        }
    }

    fn can_start_request(&self, is_pipelined: bool) -> bool {
        if self.in_flight.len() >= MAX_IN_FLIGHT || self.in_flight_bytes() >= MAX_PIPELINED_BYTES {
            return false;
        }
        match self.in_flight.back() {
            Some(previous) => {
                let is_previous_appending = matches!(previous.state, State::Running(_));
                is_pipelined && previous.is_pipelined && !is_previous_appending
            }
            None => true,
        }
    }

    /// Closes the connection once the responses to all earlier requests have been returned.
    fn close(&mut self, reason: Disconnect) {
        self.in_flight.push_back(InFlight::new(Vec::new(), State::Done(Outcome::Close(reason))));
    }

    /// Parses a request. Handles `ApiVersions` and SASL requests at once, and creates the handler's future for others.
    fn start(&mut self, mut frame: Bytes) -> Result<InFlight, Disconnect> {
        // Since the client connected, the server may have begun to require a login, or the client's user may have been
        // changed or removed.
        if self.sasl == SaslState::Complete && !self.session.accounts().admits(self.login.as_ref()) {
            return Err(Disconnect::Unauthenticated);
        }
        self.establish()?;
        // After version 0 of the SASL handshake, the credentials and their response have no headers.
        if matches!(self.sasl, SaslState::ExpectToken { is_headerless: true, .. }) {
            let response = self.authenticate(&frame);
            let outcome = match response.error {
                Some(_) => Outcome::NoResponse,
                None => Outcome::Respond(vec![response.auth_bytes]),
            };
            return Ok(InFlight::new(Vec::new(), State::Done(outcome)));
        }
        let RequestHeader { api_key, version, correlation_id } = RequestHeader::read(&mut frame)?;
        let mut header = correlation_id.to_be_bytes().to_vec();
        if api_key == ApiVersionsRequest::API_KEY {
            // The response has no tagged fields in its header, because the client does not know the versions yet.
            return Ok(InFlight::new(header, State::Done(apis::api_versions(&self.shared.apis, version))));
        }
        let api = self.shared.apis.iter().find(|api| api.key == api_key && api.format.versions.contains(&version));
        let Some(api) = api else {
            return Err(Disconnect::InvalidRequest(format!("version {version} of API key {api_key} is not supported")));
        };
        let is_flexible = api.format.is_flexible(version);
        if is_flexible {
            // The number of tagged fields.
            header.push(0);
        }
        let client_id = read_client_id(&mut frame, is_flexible)?;
        let client_id_bytes = client_id.len();
        let state = match &api.handler {
            Some(handler) => {
                if self.sasl != SaslState::Complete {
                    return Err(Disconnect::Unauthenticated);
                }
                let context = RequestContext::new(Arc::clone(&self.session), version, client_id);
                let (future, decoded_bytes) = handler(context, frame)?;
                let bytes = client_id_bytes + decoded_bytes * HANDLER_BYTES_PER_DECODED_BYTE;
                return Ok(InFlight { bytes, ..InFlight::new(header, State::Running(future)) });
            }
            None if api_key == SaslHandshakeRequest::API_KEY => {
                let request = apis::decode(version, frame)?;
                let response = self.sasl.handshake(&self.session.accounts(), &request, version);
                State::Done(Outcome::respond(&response, version))
            }
            None => {
                // `SaslAuthenticate` is the only remaining API without a handler.
                let SaslAuthenticateRequest { auth_bytes } = apis::decode(version, frame)?;
                let response = self.authenticate(&auth_bytes);
                State::Done(Outcome::respond(&response, version))
            }
        };
        Ok(InFlight::new(header, state))
    }

    fn authenticate(&mut self, token: &[u8]) -> <SaslAuthenticateRequest as Request>::Response {
        let (login, response) = self.sasl.authenticate(&self.session.accounts(), token);
        if let Some(login) = login {
            self.set_principal(login.user.clone());
            self.login = Some(login);
        }
        response
    }
}

impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Session { principal, host, .. } = &**self.session;
        f.debug_struct("Connection").field("principal", principal).field("host", host).finish_non_exhaustive()
    }
}

/// A waker that is woken when the log is closed.
struct ShutdownSubscription {
    waker: Waker,
    _guard: NotifyGuard,
}

/// The memory of the latest output. The application has sent that output when it asks for the next one.
#[derive(Default)]
struct Unsent {
    /// The size of the responses without their records.
    bytes: usize,
    /// The memory of the fetched records.
    records: Option<Reservation>,
    /// The time by which the client must have read the output, if memory was scarce when the output was returned.
    deadline: Option<MonotonicTime>,
}

/// A request whose response has not been returned yet.
struct InFlight {
    /// The encoded header of the response.
    header: Vec<u8>,
    state: State,
    is_pipelined: bool,
    /// An estimate of the memory that the request holds outside the input buffer.
    bytes: usize,
}

enum State {
    Running(BoxFuture<'static, Outcome>),
    /// A pipelined request that is appended, but not acknowledged.
    Appended(BoxFuture<'static, Outcome>),
    Done(Outcome),
}

impl State {
    fn after(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Appended(acknowledgement) => Self::Appended(acknowledgement),
            outcome => Self::Done(outcome),
        }
    }
}

impl InFlight {
    const fn new(header: Vec<u8>, state: State) -> Self {
        Self { header, state, is_pipelined: false, bytes: 0 }
    }

    const fn shares_input_buffer(&self) -> bool {
        self.is_pipelined && matches!(self.state, State::Running(_))
    }

    fn poll_handler(&mut self, context: &mut Context<'_>) {
        let State::Running(handler) = &mut self.state else { return };
        let Poll::Ready(outcome) = handler.as_mut().poll(context) else { return };
        self.state = State::after(outcome);
    }

    /// This can start an fsync, so call it only after appending all the requests that have arrived.
    fn poll_acknowledgement(&mut self, context: &mut Context<'_>) {
        while let State::Appended(acknowledgement) = &mut self.state {
            let Poll::Ready(outcome) = acknowledgement.as_mut().poll(context) else { return };
            self.state = State::after(outcome);
        }
    }
}
