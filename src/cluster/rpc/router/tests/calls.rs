//! Retransmission, deduplication and ordering.

use super::*;
use crate::cluster::rpc::router::inbound::SMALL_RESPONSE_BYTES;
use crate::error::TimeoutReason;
use crate::util::random::Random;

#[test]
fn call_takes_two_frames_and_copies_no_batches() {
    let pair = Pair::connected();
    let request = echo(1, 100_000);
    let call = pair.call(CALLEE, request.clone());
    for _ in 0..2 {
        let frames = pair.take_frames();
        assert_eq!(frames.len(), 1);
        pair.deliver(frames);
    }
    assert_eq!(call.try_take().unwrap().unwrap().data[0].as_ptr(), request.data[0].as_ptr());
}

#[test]
fn call_to_self_bypasses_the_transport() {
    let pair = Pair::new();
    assert_eq!(pair.call(CALLER, echo(5, 10)).try_take().unwrap().unwrap().tag, 5);
    assert!(pair.take_frames().is_empty());
}

#[test]
fn unreachable_peer_times_out_at_the_deadline() {
    let pair = Pair::new();
    let call = pair.call(CALLEE, echo(1, 0));
    pair.advance(TIMEOUT.saturating_sub(STEP));
    assert!(call.try_take().is_none());
    pair.advance(STEP);
    assert!(matches!(call.try_take(), Some(Err(Error::TimedOut { reason: TimeoutReason::Request { node: CALLEE } }))));
}

#[test]
fn abandoned_call_does_not_start_after_a_later_one() {
    let pair = Pair::connected();
    let abandoned = pair.call(CALLEE, echo(1, 0));
    drop(abandoned);
    let delayed = pair.take_frames();
    pair.finish(&pair.call(CALLEE, echo(2, 0))).unwrap();
    pair.deliver(delayed);
    assert_eq!(*pair.started.lock(), [2]);
}

#[test]
fn restarted_callee_does_not_run_old_frames() {
    let mut pair = Pair::connected();
    let call = pair.call(CALLEE, echo(1, 0));
    let request = pair.take_frames();
    pair.deliver(request.clone());
    pair.take_frames();
    pair.restart(CALLEE, "test");
    pair.deliver([request.clone(), request].concat());
    pair.deliver(pair.take_frames());
    assert!(matches!(call.try_take(), Some(Err(Error::TimedOut { reason: TimeoutReason::Request { .. } }))));
    pair.finish(&pair.call(CALLEE, echo(2, 0))).unwrap();
    assert_eq!(*pair.started.lock(), [1, 2]);
}

#[test]
fn large_frame_on_a_slow_link_is_resent_once_per_loss() {
    // Each case lists the large frames to drop, numbered from 1 in the order in which they are sent.
    for lost in [vec![], vec![1], vec![2], vec![1, 3]] {
        let pair = Pair::connected();
        let call = pair.call(CALLEE, echo(1, 10_000));
        let mut large_frames = 0;
        while call.try_take().map(Result::unwrap).is_none() {
            for _ in 0..60 {
                pair.advance(STEP);
            }
            pair.deliver(pair.take_frames().into_iter().filter(|(_, frame)| {
                let is_large = frame.len() > 10_000;
                large_frames += usize::from(is_large);
                !(is_large && lost.contains(&large_frames))
            }));
        }
        assert_eq!(large_frames, 2 + lost.len());
    }
}

#[test]
fn calls_run_exactly_once_despite_loss_duplication_and_reordering() {
    for seed in (0..20).step_by(crate::util::fault_stride()) {
        run_with_faults(seed, /* with restarts */ false);
    }
}

#[test]
fn calls_run_at_most_once_across_restarts() {
    for seed in (0..20).step_by(crate::util::fault_stride()) {
        run_with_faults(seed, /* with restarts */ true);
    }
}

/// Runs four clients that each make one call after another, and sometimes abandon one.
fn run_with_faults(seed: u64, with_restarts: bool) {
    let mut pair = Pair::new();
    let mut random = Random::seeded(seed);
    let mut clients: [Option<(u64, Task<Result<EchoResponse>>)>; 4] = Default::default();
    // Maps each request's tag to its sender: the calling router's incarnation and the index of the client.
    let mut senders = SortedMap::new();
    let mut delayed = SortedMap::<u64, Vec<_>>::new();
    let mut successes = 0;
    for step in 0..600 {
        for (index, client) in clients.iter_mut().enumerate() {
            let (tag, call) = client.get_or_insert_with(|| {
                let tag = senders.len() as u64;
                senders.insert(tag, (pair.routers[&CALLER].endpoint.incarnation, index));
                let request = echo(tag, if random.one_in(3) { SMALL_RESPONSE_BYTES } else { 0 });
                (tag, pair.call(CALLEE, EchoRequest { delay: Duration::from_millis(random.below(30)), ..request }))
            });
            match call.try_take() {
                Some(Ok(response)) => {
                    assert_eq!(response.tag, *tag, "seed {seed}");
                    successes += 1;
                }
                Some(Err(Error::TimedOut { reason: TimeoutReason::Request { .. } })) if with_restarts => {}
                Some(Err(error)) => panic!("seed {seed}: {error}"),
                None if index == 0 && random.one_in(5) => {}
                None => continue,
            }
            *client = None;
        }
        for (to, frame) in pair.take_frames() {
            let mut bytes = frame.to_bytes();
            let head = bytes.split_to(random.below(bytes.len() as u64).try_into().unwrap());
            for _ in 0..random.below(4) {
                let max_delay = if random.one_in(5) { 200 } else { 4 };
                let frame = Frame::new(vec![head.clone(), Bytes::new(), bytes.clone()]);
                delayed.entry(step + random.below(max_delay)).or_default().push((to, frame));
            }
        }
        pair.deliver(delayed.remove(&step).unwrap_or_default());
        pair.advance(STEP);
        if with_restarts && random.one_in(100) {
            pair.restart(CALLEE, "test");
        }
        if with_restarts && random.one_in(100) {
            pair.restart(CALLER, "test");
            clients = Default::default();
        }
    }
    assert!(successes >= 20, "seed {seed}: only {successes} calls succeeded");
    let mut latest = SortedMap::new();
    for &tag in pair.started.lock().iter() {
        assert!(latest.insert(senders[&tag], tag) < Some(tag), "seed {seed}: call {tag} ran twice or too late");
    }
}

#[test]
fn all_frames_of_a_call_have_the_same_bulk_flag() {
    use crate::protocol::{BrokerHeartbeatRequest, ProduceRequest, QuorumMessageRequest};

    fn check<R: Request + Default>(is_bulk: bool) {
        let pair = Pair::new();
        let _call = pair.call(CALLEE, R::default());
        // The first call takes four frames: the caller's status query, the reply with a new session id, the request
        // and the response.
        for _ in 0..4 {
            let frames = pair.take_frames();
            assert_eq!(frames.iter().map(|(_, frame)| frame.is_bulk()).collect::<Vec<_>>(), [is_bulk]);
            pair.deliver(frames);
        }
    }
    check::<ProduceRequest>(/* is bulk */ true);
    check::<BrokerHeartbeatRequest>(/* is bulk */ false);
    check::<QuorumMessageRequest>(/* is bulk */ false);
}
