//! Tests of leases, and of the timers that must not start again when the coordinator is loaded.

use super::*;

const SECOND: Duration = Duration::from_secs(1);
const LEASE: Duration = Duration::from_secs(10);
const STEP: Duration = Duration::from_millis(100);

impl Fixture {
    /// Returns a coordinator with an ongoing transaction.
    fn with_transaction(lease: Option<Duration>) -> (Self, ProducerIdentity) {
        let mut fixture = Self { lease, ..Self::new() };
        let producer = fixture.init();
        fixture.add(producer, "orders", 0).unwrap();
        (fixture, producer)
    }

    fn record(&self) -> CoordinatorRecord {
        let metadata = self.coordinator.transaction("tx").unwrap().metadata.clone();
        TransactionCoordinatorShard::encode(&Event::Updated { id: "tx".to_owned(), metadata, bump_reason: None })
    }

    fn reload(&mut self) {
        let CoordinatorRecord { key, value } = self.record();
        self.coordinator = TransactionCoordinatorShard::default();
        self.apply(&TransactionCoordinatorShard::decode(&key, value.as_deref()).unwrap().unwrap());
        self.coordinator.on_loaded(self.now);
    }

    /// Lets time pass, and runs the actions only when the coordinator's deadline asks for that.
    fn run_for(&mut self, duration: Duration) {
        for _ in 0..duration.as_millis() / STEP.as_millis() {
            self.advance(STEP);
            if self.coordinator.deadline().is_some_and(|deadline| deadline <= self.now.monotonic) {
                self.run_actions();
            }
        }
    }

    fn renew(&mut self, producer: ProducerIdentity) -> Result<()> {
        self.coordinator.renew_lease(self.now.monotonic, "tx", producer)
    }

    fn is_ongoing(&self) -> bool {
        self.state() == TransactionState::Ongoing
    }
}

#[test]
fn renewals_store_nothing_and_do_not_extend_the_timeout() {
    let (mut fixture, producer) = Fixture::with_transaction(Some(LEASE));
    let stored = fixture.record().value;
    for _ in 0..29 {
        fixture.run_for(RENEWAL_INTERVAL);
        fixture.renew(producer).unwrap();
        assert_eq!(fixture.record().value, stored);
    }
    fixture.run_for(RENEWAL_INTERVAL);
    let result = fixture.end(producer, TransactionResult::Committed);
    assert!(matches!(result, Err(Error::TransactionTimedOut { timeout: MINUTE, .. })), "{result:?}");
    assert!(matches!(fixture.renew(producer), Err(Error::ProducerFenced { .. })));
}

#[test]
fn silent_producer_loses_its_transaction_and_can_begin_another() {
    let (mut fixture, first) = Fixture::with_transaction(Some(LEASE));
    fixture.run_for(LEASE.saturating_sub(STEP));
    assert!(fixture.is_ongoing());
    fixture.run_for(STEP);
    let result = fixture.end(first, TransactionResult::Committed);
    assert!(matches!(result, Err(Error::TransactionTimedOut { timeout: LEASE, .. })), "{result:?}");

    // The next transaction gets a whole period, which a late renewal for the first one does not extend.
    let second = identity(fixture.try_init(Some(first)));
    fixture.add(second, "orders", 0).unwrap();
    fixture.run_for(LEASE.saturating_sub(STEP));
    fixture.renew(first).unwrap_err();
    assert!(fixture.is_ongoing());
    fixture.run_for(STEP);
    assert!(!fixture.is_ongoing());
}

#[test]
fn reloads_do_not_start_the_lease_again() {
    for uptime in (30..100_u32).map(|steps| steps * STEP) {
        let (mut fixture, _) = Fixture::with_transaction(Some(LEASE));
        let mut elapsed = Duration::ZERO;
        while fixture.is_ongoing() {
            fixture.run_for(STEP);
            elapsed += STEP;
            if elapsed.as_millis().is_multiple_of(uptime.as_millis()) {
                fixture.reload();
            }
        }
        assert!((LEASE..15 * SECOND).contains(&elapsed), "{elapsed:?} with reloads every {uptime:?}");
    }
}

#[test]
fn producer_can_renew_after_any_reload_and_gets_its_whole_period_back() {
    for silence in (0..100_u32).map(|steps| steps * STEP) {
        let (mut fixture, producer) = Fixture::with_transaction(Some(LEASE));
        fixture.run_for(silence);
        // The time without a coordinator does not count.
        fixture.advance(2 * LEASE);
        fixture.reload();
        fixture.run_for(RENEWAL_INTERVAL + STEP);
        fixture.renew(producer).unwrap();
        fixture.run_for(STEP);
        fixture.reload();
        fixture.run_for(LEASE.saturating_sub(STEP));
        assert!(fixture.is_ongoing(), "after a silence of {silence:?}");
    }
}

#[test]
fn kafka_client_has_no_lease_even_after_an_embedded_producer() {
    let mut fixture = Fixture { lease: Some(LEASE), ..Fixture::new() };
    fixture.init();
    fixture.lease = None;
    let producer = fixture.init();
    fixture.add(producer, "orders", 0).unwrap();
    fixture.reload();
    fixture.run(Command::ReleaseEmbeddedProducers).unwrap();
    fixture.run_for(MINUTE.saturating_sub(STEP));
    assert!(fixture.is_ongoing());
    fixture.run_for(STEP);

    fixture.advance(ID_EXPIRATION);
    fixture.reload();
    fixture.run(Command::ReleaseEmbeddedProducers).unwrap();
    assert!(fixture.coordinator.transaction("tx").is_some());
}

#[test]
fn lease_only_appends_tagged_fields_to_the_record() {
    let plain = Fixture::with_transaction(None).0.record().value.unwrap();
    let leased = Fixture::with_transaction(Some(LEASE)).0.record().value.unwrap();
    // The plain record ends with one tagged field: the transaction version.
    let fields = plain.strip_suffix(&[1, 2, 2, 0, 2]).unwrap();
    assert_eq!(leased, [fields, &[2, 2, 2, 0, 2], &[0x90, 0x4e, 4], &10_000_i32.to_be_bytes()].concat());
}

#[test]
fn unused_id_expires_soon_after_a_load_but_not_before_a_keep_alive_is_due() {
    let mut fixture = Fixture::new();
    fixture.init();
    fixture.advance(ID_EXPIRATION);
    fixture.reload();
    // An open producer sends a keep-alive every ten minutes.
    fixture.run_for(11 * MINUTE);
    assert!(fixture.coordinator.transaction("tx").is_some());
    fixture.run_for(5 * MINUTE);
    assert!(fixture.coordinator.transaction("tx").is_none());
}
