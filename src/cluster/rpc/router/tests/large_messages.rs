//! Requests and responses that need several frames.

use super::*;
use crate::util::random::Random;

const LIMIT: usize = 4_000_000;

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn messages_of_any_size_pass_a_queue_that_holds_one_large_frame() {
    let pattern = Bytes::from((0..251).collect::<Vec<u8>>().repeat(20_000));
    for seed in 0..20 {
        let mut random = Random::seeded(seed);
        let sizes = (0..=seed % 4).map(|_| usize::try_from(random.below(5_000_000)).unwrap());
        let data: Vec<_> = sizes.map(|size| pattern.slice(..size)).collect();
        let pair = Pair::connected();
        let call = pair.call(CALLEE, EchoRequest { data: data.clone(), ..echo(1, 0) });
        // This call changes the header with which the first one is retransmitted.
        let _other = pair.call(CALLEE, EchoRequest { delay: TIMEOUT, ..echo(2, 0) });
        let response = loop {
            if let Some(response) = call.try_take() {
                break response.unwrap();
            }
            let (large, small): (Vec<_>, Vec<_>) =
                pair.take_frames().into_iter().partition(|(_, frame)| frame.len() > 1_000);
            assert!(large.iter().all(|(_, frame)| frame.len() <= LIMIT), "seed {seed}");
            pair.deliver(large.into_iter().take(1).chain(small));
            pair.advance(STEP);
        };
        assert!(response.data.iter().eq(&data), "seed {seed}");
        assert_eq!(pair.started.lock().len(), 2);
        assert_eq!(pair.routers[&CALLEE].endpoint().malformed_frames(), 0);
    }
}
