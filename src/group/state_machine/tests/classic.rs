//! The classic group protocol.

use bytes::Bytes;

use super::*;
use crate::error::OtherError;
use crate::group::state_machine::AwaitedAction;
use crate::group::state_machine::classic::{CONSUMER_PROTOCOL_TYPE, JoinResponse, Ticket};
use crate::util::random::Random;

const CLASSIC_SESSION: Duration = Duration::from_secs(10);
const REBALANCE_TIMEOUT: Duration = Duration::from_secs(30);

/// A Kafka client whose requests are driven by the test.
#[derive(Clone)]
struct Client {
    request: JoinRequest,
    joins: u32,
    generation: Epoch,
    ticket: Option<Ticket>,
    joined: Option<JoinResponse>,
    assignment: Option<Bytes>,
}

/// Encodes the start of a consumer's subscription or assignment for one topic.
fn consumer_bytes(topic: &str, rest: &[u8]) -> Bytes {
    [&[0, 0, 0, 0, 0, 1, 0, u8::try_from(topic.len()).unwrap()], topic.as_bytes(), rest].concat().into()
}

fn protocols(names: &[&str]) -> Vec<Protocol> {
    names.iter().map(|name| Protocol { name: (*name).to_owned(), metadata: consumer_bytes("orders", &[]) }).collect()
}

fn send(harness: &mut Harness, request: ClassicRequest) -> Result<ClassicReply> {
    match harness.run(Command::Classic { group: GROUP.to_owned(), request: Box::new(request) })? {
        Reply::Classic(reply) => Ok(*reply),
        other => panic!("{other:?}"),
    }
}

impl Client {
    fn new(name: &str) -> Self {
        let request = JoinRequest {
            client_id: name.to_owned(),
            session_timeout: CLASSIC_SESSION,
            rebalance_timeout: REBALANCE_TIMEOUT,
            protocol_type: CONSUMER_PROTOCOL_TYPE.to_owned(),
            protocols: protocols(&["range"]),
            ..JoinRequest::default()
        };
        Self { request, joins: 0, generation: Epoch(0), ticket: None, joined: None, assignment: None }
    }

    fn new_static(name: &str, instance_id: &str) -> Self {
        let mut client = Self::new(name);
        client.request.name.instance_id = Some(instance_id.to_owned());
        client
    }

    fn id(&self) -> String {
        self.request.name.member_id.clone()
    }

    fn identity(&self) -> MemberIdentity {
        MemberIdentity {
            member_id: self.id(),
            instance_id: self.request.name.instance_id.clone(),
            epoch: self.generation,
        }
    }

    fn send(&mut self, harness: &mut Harness, request: ClassicRequest) -> Result<()> {
        self.ticket = None;
        match send(harness, request)? {
            ClassicReply::MemberIdRequired(member_id) => self.request.name.member_id = member_id,
            ClassicReply::Waiting(ticket) => self.ticket = Some(ticket),
            ClassicReply::Joined(joined) => {
                self.request.name.member_id = joined.member_id.clone();
                self.generation = joined.generation;
                self.joined = Some(joined);
            }
            ClassicReply::Synced { assignment, .. } => self.assignment = Some(assignment),
            _ => {}
        }
        Ok(())
    }

    fn join(&mut self, harness: &mut Harness) -> Result<()> {
        self.joined = None;
        self.assignment = None;
        self.joins += 1;
        let new_member_id = format!("{}{}", self.request.client_id, self.joins);
        self.send(harness, ClassicRequest::Join(JoinRequest { new_member_id, ..self.request.clone() }))
    }

    /// Syncs. The leader assigns partition `n` of `orders` to the `n`th member, followed by the generation.
    fn sync(&mut self, harness: &mut Harness) -> Result<()> {
        let generation = self.generation.0.to_be_bytes();
        let members = self.joined.iter().flat_map(|joined| &joined.members).zip(0..);
        let assignments = members.map(|((name, _), index)| {
            let rest = [[0, 0, 0, 1], [0, 0, 0, index], generation].concat();
            (name.member_id.clone(), consumer_bytes("orders", &rest))
        });
        let member = self.identity();
        let assignments = assignments.collect();
        self.send(
            harness,
            ClassicRequest::Sync(SyncRequest { member, protocol_type: None, protocol: None, assignments }),
        )
    }

    fn is_waiting(&self, harness: &Harness) -> bool {
        self.ticket.as_ref().is_some_and(|ticket| harness.coordinator.is_waiting(GROUP, ticket))
    }

    /// Collects the delayed response, if there is one.
    fn resume(&mut self, harness: &mut Harness) -> Result<()> {
        self.ticket.clone().map_or(Ok(()), |ticket| self.send(harness, ClassicRequest::Resume(ticket)))
    }

    fn heartbeat(&self, harness: &mut Harness) -> Result<()> {
        send(harness, ClassicRequest::Heartbeat(self.identity())).map(drop)
    }

    fn leave(&self, harness: &mut Harness) {
        let reply = send(harness, ClassicRequest::Leave(vec![self.request.name.clone()])).unwrap();
        assert_eq!(reply, ClassicReply::Left(vec![Ok(())]));
    }

    fn joined(&self) -> &JoinResponse {
        self.joined.as_ref().unwrap()
    }
}

fn new_harness() -> Harness {
    Harness::new(&[("orders", 8), ("payments", 1)])
}

/// Runs a rebalance to its end.
fn rebalance(harness: &mut Harness, clients: &mut [&mut Client]) {
    for client in &mut *clients {
        client.join(harness).unwrap();
    }
    harness.run_for(4 * SECOND);
    for step in [Client::resume, Client::sync, Client::resume] {
        for client in &mut *clients {
            step(client, harness).unwrap();
        }
    }
    assert_eq!(harness.describe().state, GroupState::Stable);
}

fn stable_pair(mut a: Client, mut b: Client) -> (Harness, Client, Client) {
    let mut harness = new_harness();
    rebalance(&mut harness, &mut [&mut a, &mut b]);
    (harness, a, b)
}

/// Advances time while `client` sends heartbeats.
fn run_with_heartbeats(harness: &mut Harness, client: &Client, seconds: u32) {
    for _ in 0..seconds {
        // The heartbeat renews the session even if it reports a rebalance.
        let _ = client.heartbeat(harness);
        harness.run_for(SECOND);
    }
}

#[test]
fn each_new_member_extends_the_initial_delay() {
    let mut harness = new_harness();
    let mut a = Client::new("z");
    let mut b = Client::new("b");
    a.join(&mut harness).unwrap();
    harness.run_for(Duration::from_millis(2300));
    b.join(&mut harness).unwrap();
    harness.run_for(Duration::from_millis(2900));
    assert!(a.is_waiting(&harness) && !harness.coordinator.take_wake_up());
    assert_eq!(harness.describe().state, GroupState::PreparingRebalance);
    harness.run_for(Duration::from_millis(100));
    assert!(!a.is_waiting(&harness) && harness.coordinator.take_wake_up());
    a.resume(&mut harness).unwrap();
    b.resume(&mut harness).unwrap();
    assert_eq!((a.generation, b.generation, &*b.joined().leader), (Epoch(1), Epoch(1), "z1"));
    assert_eq!((a.joined().members.len(), b.joined().members.len()), (2, 0));

    b.sync(&mut harness).unwrap();
    assert!(b.is_waiting(&harness) && harness.log.is_empty());
    a.sync(&mut harness).unwrap();
    b.resume(&mut harness).unwrap();
    assert!(b.assignment.is_some() && b.assignment != a.assignment);
    let member = harness.member("z1").unwrap();
    assert_eq!(member.assigned, partition_set("orders", [1]));
    assert_eq!(member.details.unwrap().subscription, subscription_to(&["orders"]));
    let protocol = GroupProtocol::Classic { protocol_type: "consumer".to_owned(), assignor: Some("range".to_owned()) };
    assert_eq!(harness.describe().protocol, protocol);
}

#[test]
fn issued_member_ids_count_towards_the_limit_and_expire() {
    let mut harness = new_harness();
    let mut a = Client::new("a");
    let mut b = Client::new("b");
    harness.run(Command::Configure(GroupConfig::new().max_members(1))).unwrap();
    a.request.requires_member_id = true;
    a.join(&mut harness).unwrap();
    assert_eq!((&*a.id(), harness.run(Command::List).unwrap()), ("a1", Reply::Groups(Vec::new())));
    assert!(matches!(b.join(&mut harness), Err(Error::GroupMaxSizeReached { limit: 1, .. })));
    harness.run_for(CLASSIC_SESSION + SECOND);
    assert!(harness.coordinator.transient.classic.is_empty());
    assert!(matches!(a.join(&mut harness), Err(Error::UnknownMemberId { .. })));
    b.request.requires_member_id = true;
    b.join(&mut harness).unwrap();
    rebalance(&mut harness, &mut [&mut b]);
}

#[test]
fn invalid_joins_do_not_disturb_the_group() {
    let (mut harness, a, _) = stable_pair(Client::new("a"), Client::new("b"));
    let mut join = |change: fn(&mut JoinRequest)| {
        let mut client = Client::new("c");
        change(&mut client.request);
        client.join(&mut harness).unwrap_err()
    };
    assert!(matches!(
        join(|join| join.session_timeout = 5 * SECOND),
        Error::Other(OtherError::InvalidSessionTimeout { .. })
    ));
    assert!(matches!(
        join(|join| join.session_timeout = 1801 * SECOND),
        Error::Other(OtherError::InvalidSessionTimeout { .. })
    ));
    assert!(matches!(join(|join| join.protocol_type = "connect".into()), Error::InconsistentGroupProtocol { .. }));
    assert!(matches!(join(|join| join.protocols = protocols(&["sticky"])), Error::InconsistentGroupProtocol { .. }));
    assert!(matches!(join(|join| join.protocols.clear()), Error::InconsistentGroupProtocol { .. }));
    assert!(matches!(join(|join| join.name.member_id = "x".into()), Error::UnknownMemberId { .. }));
    assert!(matches!(join(|join| join.client_host = "x".repeat(40_000)), Error::InvalidName { .. }));
    assert!(matches!(join(|join| join.protocols[0].metadata = vec![0; 16 << 20].into()), Error::RecordTooLarge { .. }));
    a.heartbeat(&mut harness).unwrap();
}

#[test]
fn memory_of_all_groups_is_bounded() {
    let mut harness = new_harness();
    let mut join = Client::new("a").request;
    join.new_member_id = "a".to_owned();
    join.protocols[0].metadata = vec![0; 15 << 20].into();
    let join_group = |harness: &mut Harness, group: u32| {
        let request = Box::new(ClassicRequest::Join(join.clone()));
        harness.run(Command::Classic { group: group.to_string(), request }).is_ok()
    };
    assert_eq!([0, 1, 2, 3, 4].map(|group| join_group(&mut harness, group)), [true, true, true, true, false]);
    harness.run_for(CLASSIC_SESSION + 5 * SECOND);
    assert!(join_group(&mut harness, 4));
}

#[test]
fn members_vote_among_the_common_protocols() {
    let mut harness = new_harness();
    let mut a = Client::new("a");
    let mut b = Client::new("b");
    let mut c = Client::new("c");
    a.request.protocols = protocols(&["range", "sticky"]);
    b.request.protocols = protocols(&["custom", "sticky", "range"]);
    c.request.protocols = protocols(&["custom", "sticky", "range"]);
    rebalance(&mut harness, &mut [&mut a, &mut b, &mut c]);
    assert_eq!(a.joined().protocol, "sticky");
}

#[test]
fn only_the_leader_or_a_change_restarts_a_stable_group() {
    let (mut harness, mut a, mut b) = stable_pair(Client::new("a"), Client::new("b"));
    b.join(&mut harness).unwrap();
    assert_eq!((b.joined().generation, harness.describe().state), (Epoch(1), GroupState::Stable));
    // A cooperative member rejoins with the partitions that it still owns.
    b.request.protocols[0].metadata = consumer_bytes("orders", b"owned");
    b.join(&mut harness).unwrap();
    assert!(matches!(a.heartbeat(&mut harness), Err(Error::Other(OtherError::RebalanceInProgress { .. }))));
    rebalance(&mut harness, &mut [&mut a]);
    assert_eq!((a.generation, &a.joined().members[1].1), (Epoch(2), &b.request.protocols[0].metadata));
    a.join(&mut harness).unwrap();
    assert!(a.is_waiting(&harness));
}

#[test]
fn a_repeated_join_releases_the_earlier_one() {
    let (mut harness, mut a, _) = stable_pair(Client::new("a"), Client::new("b"));
    a.join(&mut harness).unwrap();
    let mut earlier = a.clone();
    harness.coordinator.take_wake_up();
    a.join(&mut harness).unwrap();
    assert!(harness.coordinator.take_wake_up() && a.is_waiting(&harness) && !earlier.is_waiting(&harness));
    assert!(matches!(earlier.resume(&mut harness), Err(Error::Other(OtherError::RebalanceInProgress { .. }))));
}

#[test]
fn members_that_do_not_rejoin_are_removed_unless_static() {
    for (b, count) in [(Client::new("b"), 1), (Client::new_static("b", "i"), 2)] {
        let (mut harness, mut a, b) = stable_pair(Client::new("a"), b);
        a.join(&mut harness).unwrap();
        run_with_heartbeats(&mut harness, &b, 29);
        assert!(a.is_waiting(&harness), "a waiting member needs no heartbeats");
        run_with_heartbeats(&mut harness, &b, 2);
        a.resume(&mut harness).unwrap();
        assert_eq!((a.generation, a.joined().members.len()), (Epoch(2), count));
    }
}

#[test]
fn group_names_the_member_that_it_waits_for() {
    let awaited = |harness: &Harness| -> Vec<_> {
        harness.coordinator.awaited_members().into_iter().map(|member| (member.member_id, member.action)).collect()
    };
    let (mut harness, mut a, mut b) = stable_pair(Client::new("a"), Client::new("b"));
    assert_eq!(awaited(&harness), []);
    a.join(&mut harness).unwrap();
    assert_eq!(awaited(&harness), [(b.id(), AwaitedAction::Join)]);
    b.join(&mut harness).unwrap();
    a.resume(&mut harness).unwrap();
    assert_eq!(awaited(&harness), [(a.id(), AwaitedAction::Assign)]);
    a.sync(&mut harness).unwrap();
    run_with_heartbeats(&mut harness, &a, 7);
    assert_eq!(awaited(&harness), [(b.id(), AwaitedAction::Heartbeat)]);
}

#[test]
fn a_leader_that_does_not_sync_is_removed() {
    let (mut harness, mut a, mut b) = stable_pair(Client::new("a"), Client::new("b"));
    a.join(&mut harness).unwrap();
    b.join(&mut harness).unwrap();
    a.resume(&mut harness).unwrap();
    b.sync(&mut harness).unwrap();
    run_with_heartbeats(&mut harness, &a, 31);
    assert!(matches!(b.resume(&mut harness), Err(Error::Other(OtherError::RebalanceInProgress { .. }))));
    rebalance(&mut harness, &mut [&mut b]);
    assert_eq!((b.generation, &*b.joined().leader), (Epoch(3), "b1"));
    assert!(matches!(a.heartbeat(&mut harness), Err(Error::UnknownMemberId { .. })));
}

#[test]
fn commits_are_fenced_by_generation() {
    let (mut harness, mut a, mut b) = stable_pair(Client::new("a"), Client::new("b"));
    let in_transaction =
        |harness: &mut Harness, member| harness.run(commit_command(member, "orders", 9, Some(producer(1))));
    let old = a.identity();
    assert!(matches!(harness.commit(None, "orders", 1), Err(Error::UnknownMemberId { .. })));
    a.join(&mut harness).unwrap();
    harness.commit(Some(b.identity()), "orders", 2).unwrap();
    b.join(&mut harness).unwrap();
    assert!(matches!(
        harness.commit(Some(b.identity()), "orders", 3),
        Err(Error::Other(OtherError::RebalanceInProgress { .. }))
    ));
    assert!(matches!(
        harness.commit(Some(old.clone()), "orders", 4),
        Err(Error::Other(OtherError::IllegalGeneration { .. }))
    ));
    assert!(matches!(in_transaction(&mut harness, Some(old)), Err(Error::Other(OtherError::IllegalGeneration { .. }))));
    in_transaction(&mut harness, Some(b.identity())).unwrap();
    in_transaction(&mut harness, None).unwrap();
    assert_eq!(harness.committed_offset("orders"), Some(2));
    harness.end_transaction(producer(1), TransactionResult::Committed);
    assert_eq!(harness.committed_offset("orders"), Some(9));
}

#[test]
fn a_restarted_static_member_keeps_its_assignment_and_fences_its_predecessor() {
    for can_skip_assignment in [false, true] {
        let (mut harness, old, b) = stable_pair(Client::new_static("a", "i"), Client::new("b"));
        let mut new = Client::new_static("c", "i");
        new.request.can_skip_assignment = can_skip_assignment;
        new.join(&mut harness).unwrap();
        let leader = if can_skip_assignment { "c1" } else { "a1" };
        assert_eq!((&*new.joined().leader, new.joined().skip_assignment), (leader, can_skip_assignment));
        harness.restart();
        new.sync(&mut harness).unwrap();
        assert_eq!((new.generation, &new.assignment), (Epoch(1), &old.assignment));
        b.heartbeat(&mut harness).unwrap();
        assert!(matches!(old.heartbeat(&mut harness), Err(Error::FencedInstanceId { .. })));
        assert!(matches!(harness.commit(Some(old.identity()), "orders", 1), Err(Error::FencedInstanceId { .. })));
    }
}

#[test]
fn a_static_member_replaced_during_a_rebalance_survives_a_failover() {
    let (mut harness, mut a, _) = stable_pair(Client::new("a"), Client::new_static("b", "i"));
    a.join(&mut harness).unwrap();
    let mut new = Client::new_static("c", "i");
    new.join(&mut harness).unwrap();
    harness.restart();
    assert!(matches!(new.heartbeat(&mut harness), Err(Error::Other(OtherError::IllegalGeneration { .. }))));
    new.join(&mut harness).unwrap();
}

#[test]
fn a_new_coordinator_restores_the_generation_and_restarts_the_sessions() {
    let (mut harness, mut a, b) = stable_pair(Client::new("a"), Client::new("b"));
    let before = harness.describe();
    harness.run_for(9 * SECOND);
    harness.restart();
    run_with_heartbeats(&mut harness, &a, 9);
    assert_eq!(harness.describe(), before);
    run_with_heartbeats(&mut harness, &a, 2);
    assert!(matches!(b.heartbeat(&mut harness), Err(Error::UnknownMemberId { .. })));
    rebalance(&mut harness, &mut [&mut a]);
    a.leave(&mut harness);
    assert!(replay(&compact(&harness.log)).has_same_groups(&harness.coordinator));
    harness.restart();
    assert_eq!((harness.describe().state, harness.describe().epoch), (GroupState::Empty, Epoch(3)));
}

#[test]
fn only_an_empty_group_changes_its_protocol() {
    let (mut harness, a, b) = stable_pair(Client::new("a"), Client::new("b"));
    harness.commit(Some(a.identity()), "orders", 7).unwrap();
    let mut member = TestMember::new("m", details(&["orders"]));
    assert!(matches!(member.send(&mut harness, HeartbeatIntent::Join), Err(Error::InconsistentGroupProtocol { .. })));
    assert!(matches!(harness.run(Command::DeleteGroup { group: GROUP.to_owned() }), Err(Error::GroupNotEmpty { .. })));
    a.leave(&mut harness);
    b.leave(&mut harness);
    member.send(&mut harness, HeartbeatIntent::Join).unwrap();
    assert!(harness.coordinator.group(GROUP).unwrap().classic.is_none());
    let mut c = Client::new("c");
    assert!(matches!(c.join(&mut harness), Err(Error::InconsistentGroupProtocol { .. })));
    member.leave(&mut harness, HeartbeatIntent::Leave);
    rebalance(&mut harness, &mut [&mut c]);
    assert!(harness.coordinator.group(GROUP).unwrap().consumer_group.has_no_records());
    assert_eq!(harness.committed_offset("orders"), Some(7));
    c.leave(&mut harness);
    harness.run(Command::DeleteGroup { group: GROUP.to_owned() }).unwrap();
    assert!(compact(&harness.log).is_empty());
}

#[test]
fn a_stale_classic_record_does_not_take_over_a_group() {
    let (mut harness, a, b) = stable_pair(Client::new("a"), Client::new("b"));
    let stale = harness.log.last().unwrap().clone();
    a.leave(&mut harness);
    b.leave(&mut harness);
    let mut member = TestMember::new("m", details(&["orders"]));
    member.send(&mut harness, HeartbeatIntent::Join).unwrap();
    let before = harness.describe();

    harness.log.push(stale);
    harness.coordinator = replay(&harness.log);
    assert_eq!(harness.coordinator.group(GROUP).unwrap().classic.as_ref().unwrap().members.len(), 2);
    assert_eq!(harness.describe(), before);
    harness.restart();
    assert_eq!(harness.describe(), before);
    assert!(a.heartbeat(&mut harness).is_err());
}

#[test]
fn abandoned_group_expires_although_its_coordinator_restarts_daily() {
    let mut harness = new_harness();
    let mut a = Client::new("a");
    rebalance(&mut harness, &mut [&mut a]);
    harness.commit(Some(a.identity()), "orders", 1).unwrap();
    let mut days = 0;
    while !compact(&harness.log).is_empty() && days < 30 {
        harness.advance_clock(86_400 * SECOND);
        harness.restart();
        harness.run_for(300 * SECOND);
        days += 1;
    }
    // The member's session ends on the first day, and the retention period on the eighth. Two more runs complete the
    // grace period.
    assert_eq!(days, 10);
}

#[test]
fn offsets_expire_unless_a_member_may_use_them() {
    for (protocol_type, unsubscribed) in [("consumer", None), ("connect", Some(2))] {
        let mut harness = new_harness();
        let mut a = Client::new("a");
        harness.run(Command::Configure(GroupConfig::new().offsets_retention(60 * SECOND))).unwrap();
        a.request.protocol_type = protocol_type.to_owned();
        rebalance(&mut harness, &mut [&mut a]);
        harness.commit(Some(a.identity()), "orders", 1).unwrap();
        harness.commit(Some(a.identity()), "payments", 2).unwrap();
        let delete = Command::DeleteOffsets { group: GROUP.to_owned(), partitions: vec![partition("orders")] };
        assert!(matches!(harness.run(delete), Err(Error::GroupNotEmpty { .. } | Error::GroupSubscribedToTopic { .. })));
        let expire_after = |harness: &mut Harness, seconds: u32| {
            harness.advance_clock(seconds * SECOND);
            harness.run(Command::Expire).unwrap();
            (harness.committed_offset("orders"), harness.committed_offset("payments"))
        };
        assert_eq!(expire_after(&mut harness, 100), (Some(1), unsubscribed));
        a.leave(&mut harness);
        assert_eq!(expire_after(&mut harness, 59), (Some(1), unsubscribed));
        assert_eq!(expire_after(&mut harness, 1), (None, None));
        assert_eq!(harness.coordinator.group_count(), 0);
    }
}

/// Takes the next step of a well-behaved client.
fn step(client: &mut Client, harness: &mut Harness) {
    let result = match client {
        _ if client.is_waiting(harness) => Ok(()),
        Client { ticket: Some(_), .. } => client.resume(harness),
        Client { joined: None, .. } => client.join(harness),
        Client { assignment: None, .. } => client.sync(harness),
        _ => client.heartbeat(harness),
    };
    match result {
        Ok(()) => return,
        Err(Error::UnknownMemberId { .. } | Error::FencedInstanceId { .. }) => {
            client.request.name.member_id.clear();
        }
        Err(Error::Other(OtherError::RebalanceInProgress { .. } | OtherError::IllegalGeneration { .. })) => {}
        Err(error) => panic!("{error}"),
    }
    client.joined = None;
    client.assignment = None;
}

#[test]
fn random_schedules_keep_assignments_exclusive_and_converge() {
    for seed in (0..60).step_by(crate::util::fault_stride()) {
        let mut random = Random::seeded(seed);
        let mut harness = new_harness();
        let mut clients =
            [Client::new("a"), Client::new("b"), Client::new_static("c", "i"), Client::new_static("d", "j")];
        clients[0].request.requires_member_id = true;
        for _ in 0..400 {
            let waiting = clients.each_ref().map(|client| client.is_waiting(&harness));
            let index = usize::try_from(random.below(4)).unwrap();
            let client = &mut clients[index];
            let action = random.below(40);
            match action {
                0 => harness.restart(),
                1 => {
                    // The client need not be a member, so any result is acceptable.
                    let _ = send(&mut harness, ClassicRequest::Leave(vec![client.request.name.clone()]));
                }
                2 => *client = Client { request: client.request.clone(), joins: client.joins, ..Client::new("") },
                3 => {
                    client.ticket = None;
                    client.joined = None;
                    client.assignment = None;
                    client.request.name.member_id.clear();
                }
                4 => harness.run_for(8 * SECOND),
                5..10 => harness.run_for(SECOND),
                _ => step(client, &mut harness),
            }
            let is_woken = harness.coordinator.take_wake_up() || action == 0;
            let mut owners = SortedSet::new();
            for (other, (client, was_waiting)) in clients.iter().zip(waiting).enumerate() {
                assert!(is_woken || !was_waiting || other == index || client.is_waiting(&harness), "seed {seed}");
                let Some(assignment) = client.assignment.as_ref().filter(|bytes| !bytes.is_empty()) else { continue };
                // A member whose commits are accepted has a partition of its own, assigned in the current generation.
                if harness.commit(Some(client.identity()), "orders", 1).is_ok() {
                    assert!(assignment.ends_with(&harness.describe().epoch.0.to_be_bytes()), "seed {seed}");
                    assert!(owners.insert(assignment.clone()), "seed {seed}");
                }
            }
        }
        for _ in 0..120 {
            for client in &mut clients {
                step(client, &mut harness);
            }
            harness.run_for(SECOND);
        }
        let assignments: SortedSet<_> = clients.iter().filter_map(|client| client.assignment.clone()).collect();
        let group = harness.describe();
        assert_eq!((group.state, group.members.len(), assignments.len()), (GroupState::Stable, 4, 4), "seed {seed}");
        harness.run_for(2 * REBALANCE_TIMEOUT);
        assert!(harness.coordinator.transient.classic.is_empty(), "seed {seed}");
    }
}
