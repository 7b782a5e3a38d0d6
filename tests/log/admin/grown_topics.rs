//! A partition that is added to a group's topic belongs to the group at once, even if the group is stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use fastrand::Rng;
use taffrail::admin::OffsetResetTarget;
use taffrail::consumer::PartitionSelector;
use taffrail::{Error, Offset, StartOffset, Timestamp};

use crate::support::clients::{ClientFixture, Mode, local_and_remote};
use crate::support::seeds;

local_and_remote!(
    added_partition_has_lag_and_reports_deleted_records,
    resets_move_an_added_partition,
    added_partition_is_not_given_to_other_groups,
    offset_of_an_added_partition_can_be_deleted,
);

/// Reads and commits all records of `t` with the group `g`, and returns their number.
fn run_group(fixture: &ClientFixture) -> usize {
    let mut consumer = fixture.member("t").open().unwrap();
    let count = fixture.join_and_drain(&mut consumer).len();
    consumer.commit().unwrap();
    consumer.close().unwrap();
    count
}

/// Returns a log whose topic `t` has grown from two partitions to three while the group `g` was stopped. The group has
/// read the 4 records of partition 0, but not the 5 records of partition 2.
fn grown_topic(mode: Mode) -> ClientFixture {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    fixture.send("t", 0, 4);
    assert_eq!(run_group(&fixture), 4);
    fixture.log.increase_partitions_to("t", 3).unwrap();
    fixture.send("t", 2, 5);
    fixture
}

/// Returns the lag and the number of lost records in each of the group's partitions.
fn lags(fixture: &ClientFixture, group: &str) -> BTreeMap<u32, (u64, u64)> {
    let mut lags = BTreeMap::new();
    for lag in fixture.log.lag(group).unwrap().partitions {
        let lost = lag.lost.map_or(0, |lost| lost.end.0 - lost.start.0);
        lags.insert(lag.partition.partition, (lag.records, lost));
    }
    lags
}

fn added_partition_has_lag_and_reports_deleted_records(mode: Mode) {
    let fixture = grown_topic(mode);
    assert_eq!(lags(&fixture, "g"), [(0, (0, 0)), (1, (0, 0)), (2, (5, 0))].into());
    fixture.log.delete_records(("t", 2), Offset(3)).unwrap();
    let fixture = fixture.reopen();
    assert_eq!(lags(&fixture, "g")[&2], (2, 3));

    // Neither a start offset nor a commit in another partition makes the group skip the deleted records.
    for start in [StartOffset::Earliest, StartOffset::Latest, StartOffset::Time(Timestamp(0))] {
        let mut consumer = fixture.member("t").start_offset(start).open().unwrap();
        let result = fixture.poll(&mut consumer);
        assert!(matches!(result, Err(Error::OffsetOutOfRange { requested: Offset(0), .. })), "{start}: {result:?}");
        consumer.commit_offsets([(("t", 0), Offset(4))]).unwrap();
        consumer.close().unwrap();
    }
    fixture.log.reset_group_offsets("g", ("t", 2), OffsetResetTarget::Earliest).unwrap();
    assert_eq!(run_group(&fixture), 2);
}

fn resets_move_an_added_partition(mode: Mode) {
    for (target, expected) in
        [(OffsetResetTarget::Shift(2), [4, 0, 2]), (OffsetResetTarget::Offset(Offset(3)), [3, 0, 3])]
    {
        let fixture = grown_topic(mode);
        let offsets = fixture.log.reset_group_offsets("g", PartitionSelector::All, target).unwrap();
        assert_eq!(offsets.iter().map(|(_, offset)| offset.0).collect::<Vec<_>>(), expected);
    }
}

fn added_partition_is_not_given_to_other_groups(mode: Mode) {
    let fixture = ClientFixture::with_topic(mode, "t", 2);
    let start = |group, index| {
        let mut consumer = fixture.log.consumer(group).assign([("t", index)]).open().unwrap();
        fixture.join_and_drain(&mut consumer).len()
    };
    start("only-first", 0);
    fixture.log.increase_partitions_to("t", 3).unwrap();
    fixture.send("t", 2, 5);
    fixture.log.delete_records(("t", 2), Offset(3)).unwrap();
    assert_eq!(lags(&fixture, "only-first"), [(0, (0, 0))].into());
    // A group that is newer than the partition has lost nothing, even if it reaches that partition last.
    assert_eq!([0, 1, 2].map(|index| start("new", index)), [0, 0, 2]);
}

fn offset_of_an_added_partition_can_be_deleted(mode: Mode) {
    for has_committed in [false, true] {
        let fixture = grown_topic(mode);
        if has_committed {
            run_group(&fixture);
        }
        assert!(fixture.log.committed_offset("g", ("t", 2)).unwrap().is_some());
        fixture.log.delete_group_offsets("g", [("t", 2)]).unwrap();
        assert_eq!(fixture.log.committed_offset("g", ("t", 2)).unwrap(), None);
        assert_eq!(lags(&fixture, "g").len(), 2);
    }
}

/// The model has no special case for an added partition: the group's offset starts at zero.
#[test]
fn lag_matches_a_model_while_a_topic_grows() {
    for seed in seeds() {
        let mut rng = Rng::with_seed(seed);
        let mut fixture = ClientFixture::with_topic(Mode::Local, "t", 1);
        run_group(&fixture);
        let mut model = vec![ModelPartition::default()];
        for step in 0..20 {
            let index = rng.u32(..u32::try_from(model.len()).unwrap());
            let partition = &mut model[index as usize];
            match rng.usize(..7) {
                0 => {
                    model.push(ModelPartition::default());
                    fixture.log.increase_partitions_to("t", model.len().try_into().unwrap()).unwrap();
                }
                1 | 2 => {
                    partition.end += 2;
                    fixture.send("t", index, 2);
                }
                3 => {
                    partition.start = rng.u64(partition.start..=partition.end);
                    fixture.log.delete_records(("t", index), Offset(partition.start)).unwrap();
                }
                4 => {
                    partition.committed = partition.end;
                    fixture.log.commit_offset("g", ("t", index), Offset(partition.end)).unwrap();
                }
                5 => {
                    fixture.log.partition(("__consumer_offsets", 0)).unwrap().roll().unwrap();
                    fixture.log.compact(("__consumer_offsets", 0)).unwrap();
                    fixture.advance(Duration::from_secs(1));
                }
                _ => fixture = fixture.kill_and_reopen(),
            }
            let expected = (0..).zip(model.iter().map(ModelPartition::lag_and_loss)).collect();
            assert_eq!(lags(&fixture, "g"), expected, "seed {seed}, step {step}");
        }
    }
}

#[derive(Default)]
struct ModelPartition {
    start: u64,
    end: u64,
    committed: u64,
}

impl ModelPartition {
    fn lag_and_loss(&self) -> (u64, u64) {
        (self.end - self.committed.max(self.start), self.start.saturating_sub(self.committed))
    }
}
