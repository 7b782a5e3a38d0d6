//! Malformed, oversized and incompatible frames.

use super::*;
use crate::cluster::transport::MAX_FRAME_BYTES;
use crate::error::OtherError;

/// Changes a frame and corrects its checksum.
fn edit(frame: &Frame, change: impl FnOnce(&mut Vec<u8>)) -> Frame {
    let mut bytes = frame.chunks().concat();
    change(&mut bytes);
    envelope::seal(bytes, Vec::new())
}

#[test]
fn another_cluster_id_is_rejected() {
    let mut pair = Pair::new();
    pair.restart(CALLEE, "other");
    let call = pair.call(CALLEE, echo(1, 0));
    for _ in 0..2 {
        pair.deliver(pair.take_frames());
    }
    assert!(call.try_take().is_none());
    let error = pair.routers[&CALLER].check_same_cluster(CALLEE).unwrap_err();
    assert_eq!(error.to_string(), "/log belongs to cluster test, not to cluster other (from node 1)");
    assert_eq!(pair.routers[&CALLEE].endpoint().rejected_frames(), 1);
    assert!(pair.started.lock().is_empty() && pair.take_frames().is_empty());
}

#[test]
fn unknown_protocol_version_is_rejected() {
    let pair = Pair::connected();
    let call = pair.call(CALLEE, echo(1, 0));
    // Change the protocol version (bytes 4 and 5) of the request, and then of the rejection.
    for _ in 0..2 {
        pair.deliver(pair.take_frames().iter().map(|(to, frame)| (*to, edit(frame, |bytes| bytes[5] = 99))));
    }
    assert!(matches!(call.try_take(), Some(Err(Error::UnsupportedProtocol { node: CALLEE, .. }))));
    assert!(pair.started.lock().is_empty() && pair.take_frames().is_empty());
}

#[test]
fn node_from_before_the_first_release_is_rejected() {
    let pair = Pair::connected();
    let call = pair.call(CALLEE, echo(1, 0));
    for _ in 0..2 {
        pair.deliver(pair.take_frames().iter().map(|(to, frame)| (*to, edit(frame, |bytes| bytes[5] = 1))));
    }
    let error = call.try_take().unwrap().unwrap_err();
    assert!(error.to_string().contains("it is older, and supports up to version 1"), "{error}");
    assert!(pair.started.lock().is_empty() && pair.take_frames().is_empty());
}

#[test]
fn call_continues_with_the_version_in_a_rejection() {
    let pair = Pair::connected();
    pair.routers[&CALLER].caller.with_peer(CALLEE, |peer| peer.set_version(99));
    pair.finish(&pair.call(CALLEE, echo(1, 0))).unwrap();
    assert_eq!(*pair.started.lock(), [1]);
    assert_eq!(pair.routers[&CALLEE].endpoint().rejected_frames(), 1);
}

#[test]
fn unknown_api_key_is_rejected() {
    let pair = Pair::new();
    let result = pair.finish(&pair.call(CALLEE, OtherRequest::default()));
    assert!(matches!(result, Err(Error::UnsupportedProtocol { node: CALLEE, .. })));
    assert_eq!(pair.routers[&CALLEE].endpoint().rejected_frames(), 1);
}

#[test]
fn oversized_request_is_neither_sent_nor_accepted() {
    let pair = Pair::connected();
    let data = vec![Bytes::from(vec![0; 1 << 20]); (MAX_FRAME_BYTES >> 20) + 1];
    let result = pair.call(CALLEE, EchoRequest { data: data.clone(), ..echo(1, 0) }).try_take();
    assert!(matches!(result, Some(Err(Error::Other(OtherError::RequestTooLarge { .. })))));
    pair.deliver([(CALLEE, Frame::new(data))]);
    assert_eq!(pair.routers[&CALLEE].endpoint().malformed_frames(), 1);
    assert!(pair.take_frames().is_empty());
}

#[test]
fn corrupt_and_truncated_frames_are_counted_and_dropped() {
    let pair = Pair::connected();
    let call = pair.call(CALLEE, echo(1, 20));
    let bytes = pair.take_frames()[0].1.to_bytes();
    for position in 0..bytes.len() {
        let mut corrupt = bytes.to_vec();
        corrupt[position] ^= 1;
        pair.deliver([(CALLEE, corrupt.into()), (CALLEE, bytes.slice(..position).into())]);
    }
    assert_eq!(pair.routers[&CALLEE].endpoint().malformed_frames(), 2 * bytes.len() as u64);
    assert!(pair.started.lock().is_empty() && pair.take_frames().is_empty());
    pair.finish(&call).unwrap();
}

#[test]
fn malformed_message_in_a_valid_envelope_is_an_error() {
    let pair = Pair::connected();
    let call = pair.call(CALLEE, echo(1, 20));
    pair.deliver([(CALLEE, edit(&pair.take_frames()[0].1, |bytes| bytes.truncate(bytes.len() - 5)))]);
    assert!(matches!(pair.finish(&call), Err(Error::Other(OtherError::InvalidRequest { .. }))));
    assert_eq!(pair.routers[&CALLEE].endpoint().malformed_frames(), 1);
    assert!(pair.started.lock().is_empty());
}

#[test]
fn mutated_frames_with_valid_checksums_do_not_panic() {
    let mut pair = Pair::default();
    pair.restart(CALLER, "");
    pair.restart(CALLEE, "");
    // `fuzz_frames` starts from `Inbound::new(0)`. Do the same here, so that it accepts the session id in the frames
    // that are recorded below.
    pair.routers[&CALLEE].callee.forget_sessions();
    let call = pair.call(CALLEE, echo(1, 0));
    let mut input = Vec::new();
    while call.try_take().is_none() {
        let frames = pair.take_frames();
        // Record each frame twice, in the input format of `fuzz_frames`: a length byte, then the frame without its
        // 4-byte checksum.
        for (_, frame) in frames.iter().chain(&frames) {
            input.push(u8::try_from(frame.len() - 4).unwrap());
            input.extend(&frame.to_bytes()[4..]);
        }
        pair.deliver(frames);
    }
    for position in 0..input.len() {
        for mask in [1, 4, 0xff] {
            input[position] ^= mask;
            fuzzing::fuzz_frames(&input);
            input[position] ^= mask;
        }
    }
}
