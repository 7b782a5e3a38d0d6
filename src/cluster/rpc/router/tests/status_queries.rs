//! The frames with which a caller asks about its late calls.

use super::*;
use crate::cluster::rpc::router::status_schedule::QUERY_INTERVAL;

const SECOND: Duration = Duration::from_secs(1);

/// Starts a call in each of `steps` steps, on a link whose frames take `latency_steps`. Returns the number of frames
/// that were neither a request nor its response.
fn count_extra_frames(pair: &Pair, request: &EchoRequest, steps: usize, latency_steps: usize) -> usize {
    let mut calls = Vec::new();
    let mut in_flight = std::collections::VecDeque::from(vec![Vec::new(); latency_steps]);
    let mut frame_count = 0;
    let mut started = 0;
    while started < steps || !calls.is_empty() {
        if started < steps {
            calls.push(pair.call(CALLEE, request.clone()));
            started += 1;
        }
        let frames = pair.take_frames();
        frame_count += frames.len();
        in_flight.push_back(frames);
        pair.deliver(in_flight.pop_front().unwrap());
        pair.advance(STEP);
        calls.retain(|call| call.try_take().map(Result::unwrap).is_none());
    }
    frame_count - 2 * steps
}

#[test]
fn calls_that_are_as_slow_as_the_previous_ones_need_no_queries() {
    for (handling, latency_steps) in [(Duration::ZERO, 3), (Duration::ZERO, 12), (SECOND / 4, 0), (SECOND / 10, 5)] {
        let pair = Pair::connected();
        let request = EchoRequest { delay: handling, ..echo(1, 0) };
        count_extra_frames(&pair, &request, 1, latency_steps);
        assert_eq!(count_extra_frames(&pair, &request, 100, latency_steps), 0, "{handling:?}, {latency_steps} steps");
    }
}

#[test]
fn late_calls_share_their_queries_and_replies() {
    for (handling, latency_steps) in [(4 * SECOND, 0), (Duration::ZERO, 200)] {
        let request = EchoRequest { delay: handling, ..echo(1, 0) };
        let extra_frames = count_extra_frames(&Pair::connected(), &request, 200, latency_steps);
        // The last call ends after six seconds.
        let max_queries = (6 * SECOND).as_millis() / QUERY_INTERVAL.as_millis();
        assert!(extra_frames as u128 <= 2 * max_queries, "{extra_frames} frames");
    }
}

#[test]
fn one_query_recovers_all_lost_requests_and_responses() {
    let pair = Pair::connected();
    let calls: Vec<_> = (0..100).map(|tag| pair.call(CALLEE, echo(tag, 0))).collect();
    pair.deliver(pair.take_frames().into_iter().step_by(2));
    pair.take_frames();
    pair.advance(2 * STEP);
    for expected_frames in [1, 1, 50, 50] {
        let frames = pair.take_frames();
        assert_eq!(frames.len(), expected_frames);
        pair.deliver(frames);
    }
    assert!(calls.iter().all(|call| matches!(call.try_take(), Some(Ok(_)))));
}

#[test]
fn lost_responses_do_not_count_as_slowness() {
    let pair = Pair::connected();
    for tag in 0..20 {
        let call = pair.call(CALLEE, echo(tag, 0));
        pair.deliver(pair.take_frames());
        pair.take_frames();
        pair.advance(2 * STEP);
        pair.deliver(pair.take_frames());
        pair.deliver(pair.take_frames());
        assert!(matches!(call.try_take(), Some(Ok(_))), "call {tag}");
    }
}

#[test]
fn bundle_starts_no_request() {
    let pair = Pair::connected();
    let _call = pair.call(CALLEE, echo(1, 0));
    let cluster = pair.routers[&CALLER].endpoint.cluster();
    let (_, frame) = pair.take_frames().remove(0);
    let Some(Decoded::Envelope(request, _)) = envelope::decode(frame, cluster) else { panic!("expected a request") };
    pair.deliver(envelope::encode_bundles(vec![request], cluster).into_iter().map(|bundle| (CALLEE, bundle)));
    assert_eq!(pair.routers[&CALLEE].endpoint().malformed_frames(), 1);
    assert!(pair.started.lock().is_empty());
}
