//! Tests the limits on the size of the metadata.

use super::*;
use crate::ids::MetadataLogId;
use crate::types::LeaderEpoch;

/// Like `run`, without its comparison of whole images.
fn execute(image: &mut MetadataImage, command: Command) -> Result<Reply> {
    let decision = image.decide(ClockReading::default(), command);
    for event in &decision.events {
        apply(image, event);
    }
    decision.reply
}

fn holding(name_bytes: usize) -> TopicConfig {
    TopicConfig::new().retention(Retention::forever().hold_for_groups(["g".repeat(name_bytes)], 1))
}

fn configure(name: &str, config: TopicConfig) -> Command {
    Command::SetTopicConfig { name: name.to_owned(), config }
}

#[track_caller]
fn assert_too_large(image: &mut MetadataImage, command: Command) {
    let error = execute(image, command).unwrap_err();
    assert!(error.to_string().contains("but the limit is"), "{error}");
}

#[test]
#[cfg_attr(not(feature = "slow-tests"), ignore = "slow")]
fn only_additions_are_rejected_well_below_the_snapshot_limit() {
    let mut image = MetadataImage::default();
    for number in 100..4300_u128 {
        let id = TopicId(number.to_be_bytes());
        let name = number.to_string();
        apply(&mut image, &Event::TopicCreated { name, id, config: holding(32_000), imported: false });
    }
    assert!(image.snapshot().len() < 140 << 20);

    assert_too_large(&mut image, create("new", 1, TopicConfig::new()));
    assert_too_large(&mut image, ensure("new", 1, TopicConfig::new()));
    assert_too_large(&mut image, import("new", 1, 1));
    assert_too_large(&mut image, configure("100", holding(32_001)));
    execute(&mut image, configure("100", holding(31_999))).unwrap();
    let name = "__consumer_offsets".to_owned();
    execute(&mut image, Command::EnsureInternalTopic { name, id: id(2), config: TopicConfig::new() }).unwrap();

    let enable =
        Command::EnableCluster { log_id: MetadataLogId([1; 16]), node: NodeId(1), leader_epoch: LeaderEpoch(0) };
    execute(&mut image, enable).unwrap();
    assert_too_large(&mut image, configure("100", holding(32_000)));
    for number in 200..400 {
        execute(&mut image, delete(&number.to_string())).unwrap();
    }
    execute(&mut image, configure("100", holding(32_000))).unwrap();
}

#[test]
fn partitions_are_rejected_before_they_overflow_a_checkpoint() {
    let name = |letter: &str| letter.repeat(249);
    let largest = TopicConfig::new().partitions(100_000);
    let mut image = image_after([create(&name("a"), 1, largest.clone()), create(&name("b"), 2, TopicConfig::new())]);
    assert_too_large(&mut image, create(&name("c"), 3, largest));
    assert_too_large(&mut image, Command::AddPartitions { name: name("b"), total: 100_000, assignments: Vec::new() });
}
