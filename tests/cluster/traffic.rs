//! A slow cluster must not send more frames than a fast one. All times are virtual.

use std::collections::BTreeMap;
use std::time::Duration;

use taffrail::config::Durability;
use taffrail::testkit::LogTestExt as _;
use taffrail::{Consumer, LogBuilder, Producer, Record, TopicConfig};

use crate::support::cluster::TestCluster;

const MILLISECOND: Duration = Duration::from_millis(1);
const SECOND: Duration = Duration::from_secs(1);
/// The time between the polls of a group member.
const POLL_MILLIS: u32 = 5;

type FrameCounts = BTreeMap<&'static str, usize>;

/// A cluster in three racks, with a producer on each node and three replicas of each partition.
#[derive(Clone, Copy, Debug)]
struct Shape {
    nodes: u32,
    partitions: u32,
    members: u32,
    events_per_second: u32,
    event_bytes: usize,
    /// The time for which the frames are counted, after the same time in which the nodes adapt.
    millis: u32,
}

#[derive(Clone, Copy, Debug)]
enum Slowness {
    None,
    RoundTrip {
        millis: u32,
    },
    /// Each read or write of a replica takes up to this time.
    Disks {
        millis: u32,
    },
    /// The last node runs for only one millisecond in each such period.
    StarvedNode {
        millis: u32,
    },
}

struct Workload<'a> {
    cluster: &'a TestCluster,
    shape: Shape,
    slowness: Slowness,
    producers: Vec<Producer>,
    /// Each member, and its node.
    members: Vec<(Consumer, u32)>,
    elapsed_millis: u32,
    event_count: u32,
}

impl<'a> Workload<'a> {
    fn start(cluster: &'a TestCluster, shape: Shape, slowness: Slowness) -> Self {
        let producers = (1..=shape.nodes).map(|node| cluster.log(node).producer().open().unwrap()).collect();
        let members = join_group(cluster, shape);
        match slowness {
            Slowness::None | Slowness::StarvedNode { .. } => {}
            Slowness::RoundTrip { millis } => cluster.set_round_trip(millis * MILLISECOND),
            Slowness::Disks { millis } => {
                (1..=shape.nodes).for_each(|node| cluster.log(node).slow_down_replicas(millis * MILLISECOND));
            }
        }
        Self { cluster, shape, slowness, producers, members, elapsed_millis: 0, event_count: 0 }
    }

    fn run(&mut self) {
        let start = self.cluster.now();
        for _ in 0..self.shape.millis {
            self.elapsed_millis += 1;
            match self.paused_node() {
                Some(node) => self.cluster.pause(node),
                None => self.cluster.resume(self.shape.nodes),
            }
            self.produce();
            self.consume();
            self.cluster.run_for(MILLISECOND);
        }
        assert_eq!(self.cluster.now().since(start), self.shape.millis * MILLISECOND, "a call has blocked");
    }

    fn paused_node(&self) -> Option<u32> {
        let Slowness::StarvedNode { millis } = self.slowness else { return None };
        (!self.elapsed_millis.is_multiple_of(millis)).then_some(self.shape.nodes)
    }

    fn produce(&mut self) {
        while self.event_count < self.elapsed_millis * self.shape.events_per_second / 1000 {
            self.event_count += 1;
            let node = self.event_count % self.shape.nodes + 1;
            if self.paused_node() != Some(node) {
                let key = self.event_count.to_string();
                let value = vec![7; self.shape.event_bytes];
                let _ = self.producers[node as usize - 1].try_send("t", Record::new(&value).key(&key)).unwrap();
            }
        }
    }

    fn consume(&mut self) {
        let paused_node = self.paused_node();
        let first = (self.elapsed_millis % POLL_MILLIS) as usize;
        for (member, node) in self.members.iter_mut().skip(first).step_by(POLL_MILLIS as usize) {
            if paused_node != Some(*node) {
                let _ = member.poll(Duration::ZERO).unwrap();
            }
        }
    }
}

fn start_cluster(shape: Shape) -> TestCluster {
    let place = |node, builder: LogBuilder| builder.rack(format!("rack-{}", node % 3));
    let cluster = TestCluster::builder(shape.nodes).customize(place).start();
    cluster.create_topic("t", TopicConfig::new().partitions(shape.partitions).replication_factor(3));
    cluster.run_for(SECOND);
    cluster
}

/// Opens the members, and polls them until each has its share of the partitions.
fn join_group(cluster: &TestCluster, shape: Shape) -> Vec<(Consumer, u32)> {
    let open = |node| (cluster.log(node).consumer("g").subscribe(["t"]).auto_commit(SECOND).open().unwrap(), node);
    let mut members: Vec<_> = (1..=shape.nodes).cycle().take(shape.members as usize).map(open).collect();
    let has_share = |member: &Consumer| member.assignment().len() >= (shape.partitions / shape.members) as usize;
    let deadline = cluster.now().after(60 * SECOND);
    while !members.iter().all(|(member, _)| has_share(member)) {
        assert!(cluster.now() < deadline, "the group does not settle");
        for (member, _) in &mut members {
            let _ = member.poll(Duration::ZERO).unwrap();
        }
        cluster.run_for(20 * MILLISECOND);
    }
    members
}

fn count_frames(shape: Shape, slowness: Slowness) -> FrameCounts {
    let cluster = start_cluster(shape);
    let mut workload = Workload::start(&cluster, shape, slowness);
    workload.run();
    let counts = cluster.count_frames(|| workload.run());
    // Otherwise, the clients would take their time to close.
    (0..=shape.nodes).for_each(|node| cluster.kill(node));
    counts
}

#[track_caller]
fn assert_no_more_frames(shape: Shape, slownesses: &[Slowness]) {
    let fast = count_frames(shape, Slowness::None);
    let total = |counts: &FrameCounts| counts.values().sum::<usize>();
    for &slowness in slownesses {
        let slow = count_frames(shape, slowness);
        assert!(total(&slow) <= total(&fast), "{shape:?}\nfast: {fast:?}\n{slowness:?}: {slow:?}");
    }
}

const SMALL: Shape =
    Shape { nodes: 3, partitions: 30, members: 0, events_per_second: 50, event_bytes: 100, millis: 2_000 };

const ALL_SLOWNESSES: [Slowness; 5] = [
    Slowness::RoundTrip { millis: 60 },
    Slowness::RoundTrip { millis: 400 },
    Slowness::Disks { millis: 50 },
    Slowness::Disks { millis: 500 },
    Slowness::StarvedNode { millis: 300 },
];

#[test]
fn slow_cluster_of_twenty_nodes_sends_no_more_frames() {
    let shape = Shape { nodes: 20, partitions: 200, events_per_second: 4_000, millis: 300, ..SMALL };
    assert_no_more_frames(shape, &[Slowness::RoundTrip { millis: 60 }]);
}

/// Most batches wait for the previous batch of their partition, and the acknowledgements arrive at scattered times.
#[test]
fn busy_cluster_with_slow_disks_sends_no_more_frames() {
    for nodes in [3, 6, 20] {
        let shape = Shape { nodes, partitions: 200, events_per_second: 20_000, millis: 200, ..SMALL };
        assert_no_more_frames(shape, &[2, 10].map(|millis| Slowness::Disks { millis }));
    }
}

/// Few events share a request even on a slow cluster, so little is saved that could make up for additional frames.
#[test]
fn slow_cluster_with_few_events_sends_no_more_frames() {
    assert_no_more_frames(SMALL, &ALL_SLOWNESSES);
}

#[test]
fn slow_cluster_with_many_group_members_sends_no_more_frames() {
    assert_no_more_frames(Shape { nodes: 6, members: 30, events_per_second: 200, ..SMALL }, &ALL_SLOWNESSES);
}

#[test]
fn idle_cluster_with_long_links_sends_no_more_frames() {
    let slownesses = [60, 120, 400].map(|millis| Slowness::RoundTrip { millis });
    assert_no_more_frames(Shape { events_per_second: 0, millis: 5_000, ..SMALL }, &slownesses);
}

#[test]
fn paths_share_the_echo_requests_of_their_links() {
    let shape =
        Shape { nodes: 6, partitions: 60, events_per_second: 1_000, event_bytes: 4_000, millis: 1_000, ..SMALL };
    let counts = count_frames(shape, Slowness::Disks { millis: 500 });
    let links = 6 * 5;
    assert!((1..=20 * links).contains(&counts["PathEchoRequest"]), "{counts:?}");
}

#[test]
fn members_do_not_repeat_their_checks_of_distant_nodes() {
    let [near, distant] = [2, 60].map(|millis| {
        let shape = Shape { members: 6, ..SMALL };
        // With syncs, the members would join in another number of steps.
        let cluster =
            TestCluster::builder(shape.nodes).config(|config| config.internal_topic_durability(Durability::Auto));
        let cluster = cluster.start();
        cluster.create_topic("t", TopicConfig::new().partitions(shape.partitions));
        cluster.run_for(SECOND);
        cluster.set_round_trip(millis * MILLISECOND);
        cluster.count_frames(|| drop(join_group(&cluster, shape)))["FindControllerRequest"]
    });
    assert!(distant <= near, "{distant} requests instead of {near}");
}
