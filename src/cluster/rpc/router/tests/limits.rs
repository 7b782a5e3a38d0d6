//! Bounds on the memory that a slow, dead or misbehaving peer can use.
//!
//! `Bytes::is_unique` on a request's data shows that neither router still holds the request or its echoed response.

use super::*;
use crate::cluster::rpc::router::envelope::{CallId, NO_SESSION, Reply, Window};
use crate::cluster::rpc::router::inbound::{
    Action, Inbound, MAX_HANDLERS_PER_API, MAX_SESSIONS, Permit, RESPONSE_RETENTION, UNREGISTERED_SESSION_RETENTION,
};
use crate::cluster::rpc::router::outbound::MAX_CALLS_PER_API;

const NOW: MonotonicTime = MonotonicTime(0);

#[test]
fn excess_calls_wait_without_starving_other_apis() {
    let pair = Pair::connected();
    let slow = EchoRequest { delay: Duration::from_millis(100), ..echo(1, 0) };
    let calls: Vec<_> = (0..MAX_CALLS_PER_API + 5).map(|_| pair.call(CALLEE, slow.clone())).collect();
    assert_eq!(pair.wire.0.lock().len(), MAX_CALLS_PER_API);
    let _other = pair.call(CALLEE, OtherRequest::default());
    assert_eq!(pair.wire.0.lock().len(), MAX_CALLS_PER_API + 1);
    assert!(calls.iter().all(|call| pair.finish(call).is_ok()));
}

#[test]
fn cached_response_is_freed_by_the_next_call_or_by_expiry() {
    for makes_next_call in [false, true] {
        let pair = Pair::connected();
        let request = echo(1, 100_000);
        pair.finish(&pair.call(CALLEE, request.clone())).unwrap();
        assert!(!request.data[0].is_unique());
        if makes_next_call {
            pair.finish(&pair.call(CALLEE, echo(2, 0))).unwrap();
        } else {
            pair.advance(RESPONSE_RETENTION);
        }
        assert!(request.data[0].is_unique());
    }
}

#[test]
fn caller_forgets_an_unregistered_peer_and_can_call_it_again() {
    let pair = Pair::connected();
    pair.routers[&CALLER].set_registered_nodes(SortedSet::new());
    pair.advance(EXPIRY_INTERVAL);
    assert!(!pair.routers[&CALLER].caller.has_peers());
    let slow = EchoRequest { delay: 3 * EXPIRY_INTERVAL, ..echo(1, 0) };
    pair.finish(&pair.call(CALLEE, slow)).unwrap();
}

#[test]
fn callee_forgets_the_idle_session_of_a_peer_unless_it_is_registered() {
    for is_registered in [false, true] {
        let pair = Pair::connected();
        let registered = if is_registered { CALLER } else { CALLEE };
        pair.routers[&CALLEE].set_registered_nodes([registered].into_iter().collect());
        pair.advance(UNREGISTERED_SESSION_RETENTION + EXPIRY_INTERVAL);
        assert_eq!(pair.finish(&pair.call(CALLEE, echo(1, 0))).is_ok(), is_registered);
        pair.finish(&pair.call(CALLEE, echo(2, 0))).unwrap();
    }
}

#[test]
fn handler_is_dropped_at_the_deadline() {
    let pair = Pair::connected();
    let request = EchoRequest { delay: TIMEOUT * 2, ..echo(1, 100_000) };
    let abandoned = pair.call(CALLEE, request.clone());
    drop(abandoned);
    pair.deliver(pair.take_frames());
    assert!(!request.data[0].is_unique());
    pair.advance(TIMEOUT);
    assert!(request.data[0].is_unique());
}

#[test]
fn cached_bytes_are_bounded() {
    let mut inbound = Inbound::new(0);
    let first = open_session(&mut inbound, 0);
    let calls = [first, CallId { correlation_id: 1, ..first }];
    let response = Encoded { body: vec![vec![0; 1 << 20].into(); 100], ..Encoded::default() };
    for call in calls {
        assert!(try_start_call(&mut inbound, call, &[0, 1]));
        inbound.complete(CALLER, call, Permit::default(), Ok(response.clone()), NOW);
    }
    assert!(matches!(calls.map(|call| query_status(&mut inbound, call)), [Reply::Completed { .. }, Reply::Expired]));
}

#[test]
fn handlers_of_abandoned_calls_are_bounded() {
    let mut inbound = Inbound::new(0);
    let limit = MAX_HANDLERS_PER_API as u64;
    let first = open_session(&mut inbound, 0);
    for id in 0..=limit {
        assert_eq!(try_start_call(&mut inbound, CallId { correlation_id: id, ..first }, &[id]), id < limit);
    }
    inbound.complete(CALLER, first, Permit::default(), Ok(Encoded::default()), NOW);
    assert!(try_start_call(&mut inbound, CallId { correlation_id: limit, ..first }, &[limit]));
}

#[test]
fn bytes_of_running_handlers_are_bounded() {
    let mut inbound = Inbound::new(0);
    let first = open_session(&mut inbound, 0);
    let send = |inbound: &mut Inbound, id| {
        let payload = Encoded { body: vec![vec![0; 1 << 20].into(); 100], ..Encoded::default() };
        let request = RawRequest { api_key: 0, api_version: 0, payload };
        let query =
            Query::Request { window: Window { next_id: id + 1, outstanding: vec![id] }, timeout: TIMEOUT, request };
        inbound.on_query(CALLER, CallId { correlation_id: id, ..first }, query, NOW)
    };
    let [Some(Action::Run { permit, .. }), Some(_), None] = [0, 1, 2].map(|id| send(&mut inbound, id)) else {
        panic!("exactly two requests should fit");
    };
    inbound.complete(CALLER, first, permit, Ok(Encoded::default()), NOW);
    assert!(matches!(send(&mut inbound, 2), Some(Action::Run { .. })));
}

#[test]
fn evicted_session_does_not_run_its_calls_again() {
    let mut inbound = Inbound::new(0);
    let call = open_session(&mut inbound, 0);
    assert!(try_start_call(&mut inbound, call, &[0]));
    for incarnation in 1..=MAX_SESSIONS as u64 {
        open_session(&mut inbound, incarnation);
    }
    assert!(matches!(query_status(&mut inbound, call), Reply::NewSession(_)));
    assert!(!try_start_call(&mut inbound, call, &[0]));
}

fn query_status(inbound: &mut Inbound, call: CallId) -> Reply {
    match inbound.on_query(CALLER, call, Query::Status { attempt: 0 }, NOW) {
        Some(Action::Reply(reply)) => reply,
        other => panic!("expected a reply, got {other:?}"),
    }
}

/// Returns the id of the session's first call.
fn open_session(inbound: &mut Inbound, incarnation: u64) -> CallId {
    let call = CallId { version: 1, incarnation, session: NO_SESSION, correlation_id: 0, is_bulk: false };
    let Reply::NewSession(session) = query_status(inbound, call) else { panic!("expected a new session") };
    CallId { session, ..call }
}

/// Sends a request, and returns `true` if the callee decides to run its handler. `outstanding` holds the correlation
/// ids of the calls that the caller is still waiting for.
fn try_start_call(inbound: &mut Inbound, call: CallId, outstanding: &[u64]) -> bool {
    let window = Window { next_id: outstanding.last().unwrap() + 1, outstanding: outstanding.to_vec() };
    let request = RawRequest { api_key: 0, api_version: 0, payload: Encoded::default() };
    let action = inbound.on_query(CALLER, call, Query::Request { window, timeout: TIMEOUT, request }, NOW);
    matches!(action, Some(Action::Run { .. }))
}
